use super::*;
use proptest::prelude::*;

fn encoded(schema: Schema, values: &[WireValue<&[u8]>]) -> Bytes {
    let mut out = BytesMut::new();
    WireParams::from_values(values.iter().copied()).encode(schema, &mut out).unwrap();
    out.freeze()
}

fn decoded(schema: Schema, body: impl Into<Bytes>) -> WireParams {
    WireParams::decode(schema, &mut Reader::new(body.into())).unwrap()
}

fn owned(value: &WireValue<&[u8]>) -> WireValue<Bytes> {
    match *value {
        WireValue::Integer(n) => WireValue::Integer(n),
        WireValue::Float(x) => WireValue::Float(x),
        WireValue::Text(text) | WireValue::SizedText(text) => WireValue::Text(Bytes::copy_from_slice(text)),
        WireValue::Blob(blob) => WireValue::Blob(Bytes::copy_from_slice(blob)),
        WireValue::Null => WireValue::Null,
        WireValue::UnixTime(n) => WireValue::UnixTime(n),
        WireValue::Iso8601(text) => WireValue::Iso8601(Bytes::copy_from_slice(text)),
        WireValue::Boolean(n) => WireValue::Boolean(n),
        WireValue::NullBoolean => WireValue::NullBoolean,
    }
}

#[test]
fn the_header_of_a_parameter_tuple_takes_the_words_of_the_table() {
    let words = |schema, count| {
        let values = vec![WireValue::<&[u8]>::Integer(1); count];
        encoded(schema, &values).len() / 8 - count
    };
    for (count, v0, v1) in [
        (1, 1, 1),
        (4, 1, 1),
        (5, 1, 2),
        (7, 1, 2),
        (8, 2, 2),
        (12, 2, 2),
        (13, 2, 3),
        (15, 2, 3),
        (255, 32, 33),
    ] {
        assert_eq!((words(Schema::V0, count), words(Schema::V1, count)), (v0, v1), "{count} parameters");
    }
    assert_eq!(words(Schema::V0, 0), 0);
    assert_eq!(
        encoded(Schema::V1, &[WireValue::Integer(1); 5])[..16],
        *b"\x05\0\0\0\x01\x01\x01\x01\x01\0\0\0\0\0\0\0"
    );
}

#[test]
fn a_count_of_zero_and_an_absent_tuple_are_both_no_parameters() {
    assert_eq!(decoded(Schema::V0, vec![0; 8]).count(), 0);
    assert_eq!(decoded(Schema::V1, vec![0; 8]).count(), 0);
    assert_eq!(decoded(Schema::V1, vec![]).count(), 0);
}

#[test]
fn a_value_is_decoded_only_when_it_is_asked_for_and_nothing_follows_a_bad_one() {
    for bad in [0, 6, 7, 8, 9, 12, 255] {
        let mut body = vec![3, 1, bad, 1, 0, 0, 0, 0];
        body.extend([7u64, 8, 9].iter().flat_map(|n| n.to_le_bytes()));
        let mut params = decoded(Schema::V0, body);
        assert_eq!(params.len(), 3);
        assert_eq!(params.next(), Some(Ok(WireValue::Integer(7))));
        assert_eq!(params.next(), Some(Err(ValueError::UnknownType { code: bad })));
        assert_eq!(params.next(), None);
    }
}

#[test]
fn a_boolean_parameter_is_zero_or_one() {
    for (sent, expected) in [(0u64, 0), (1, 1), (7, 1), (u64::MAX, 1)] {
        let body = [&[1, BOOLEAN, 0, 0, 0, 0, 0, 0], &sent.to_le_bytes()[..]].concat();
        assert_eq!(decoded(Schema::V0, body).next(), Some(Ok(WireValue::Boolean(expected))));
    }
}

#[test]
fn a_null_takes_one_word_whatever_it_holds_and_a_nan_is_passed_on() {
    let mut body = vec![3, NULL, FLOAT, INTEGER, 0, 0, 0, 0];
    body.extend(0xdead_beef_u64.to_le_bytes());
    body.extend(f64::NAN.to_le_bytes());
    body.extend(5u64.to_le_bytes());
    let mut params = decoded(Schema::V0, body);
    assert_eq!(params.next(), Some(Ok(WireValue::Null)));
    assert!(matches!(params.next(), Some(Ok(WireValue::Float(x))) if x.is_nan()));
    assert_eq!(params.next(), Some(Ok(WireValue::Integer(5))));
}

#[test]
fn a_blob_length_near_the_end_of_64_bits_is_refused() {
    let mut body = vec![1, BLOB, 0, 0, 0, 0, 0, 0];
    body.extend((u64::MAX - 6).to_le_bytes());
    body.extend([0; 32]);
    assert!(matches!(decoded(Schema::V0, body).next(), Some(Err(ValueError::Truncated(_)))));
}

#[test]
fn parameters_left_over_can_be_encoded_again() {
    let mut params = WireParams::from_values([WireValue::Integer(1), WireValue::Text(&b"b"[..])].into_iter());
    params.next();
    let mut out = BytesMut::new();
    params.encode(Schema::V0, &mut out).unwrap();
    assert_eq!(out, encoded(Schema::V0, &[WireValue::Text(b"b")]));
}

fn value() -> impl Strategy<Value = WireValue<Vec<u8>>> {
    let text = || proptest::collection::vec(1u8.., 0..20);
    prop_oneof![
        any::<i64>().prop_map(WireValue::Integer),
        any::<f64>().prop_map(WireValue::Float),
        text().prop_map(WireValue::Text),
        proptest::collection::vec(any::<u8>(), 0..20).prop_map(WireValue::Blob),
        Just(WireValue::Null),
        any::<i64>().prop_map(WireValue::UnixTime),
        text().prop_map(WireValue::Iso8601),
        any::<i64>().prop_map(WireValue::Boolean),
    ]
}

fn borrowed(value: &WireValue<Vec<u8>>) -> WireValue<&[u8]> {
    match value {
        WireValue::Integer(n) => WireValue::Integer(*n),
        WireValue::Float(x) => WireValue::Float(*x),
        WireValue::Text(text) => WireValue::Text(text),
        WireValue::Blob(blob) => WireValue::Blob(blob),
        WireValue::Null => WireValue::Null,
        WireValue::UnixTime(n) => WireValue::UnixTime(*n),
        WireValue::Iso8601(text) => WireValue::Iso8601(text),
        WireValue::Boolean(n) => WireValue::Boolean(*n),
        WireValue::SizedText(text) => WireValue::SizedText(text),
        WireValue::NullBoolean => WireValue::NullBoolean,
    }
}

proptest! {
    #[test]
    fn parameters_are_read_back_as_written(values in proptest::collection::vec(value(), 0..40), v1: bool) {
        let schema = if v1 { Schema::V1 } else { Schema::V0 };
        let values: Vec<_> = values
            .iter()
            .map(borrowed)
            .filter(|value| !matches!(value, WireValue::UnixTime(_)))
            .map(|value| if let WireValue::Boolean(n) = value { WireValue::Boolean(n & 1) } else { value })
            .collect();
        let read: Vec<_> = decoded(schema, encoded(schema, &values)).map(Result::unwrap).collect();
        prop_assert_eq!(read, values.iter().map(owned).collect::<Vec<_>>());
    }

    #[test]
    fn rows_are_read_back_as_written(values in proptest::collection::vec(value(), 1..40)) {
        let mut out = Vec::new();
        let mut row = RowEncoder::new(&mut out, values.len());
        values.iter().for_each(|value| row.push(borrowed(value)));
        row.finish().unwrap();
        let out = Bytes::from(out);
        let mut read = Vec::new();
        decode_row(values.len(), &mut Reader::new(out.clone()), &mut read).unwrap();
        prop_assert_eq!(&read, &values.iter().map(|v| owned(&borrowed(v))).collect::<Vec<_>>());
        for len in 0..out.len() {
            prop_assert!(decode_row(values.len(), &mut Reader::new(out.slice(..len)), &mut read).is_err());
        }
    }

    #[test]
    fn random_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..200), v1: bool) {
        let schema = if v1 { Schema::V1 } else { Schema::V0 };
        if let Ok(params) = WireParams::decode(schema, &mut Reader::new(body.into())) {
            let count = params.len();
            prop_assert!(params.count() <= count);
        }
    }
}
