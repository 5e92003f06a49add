//! Parameters and rows of the Rust client: single rows, names, and the types of other crates. SQLite's date
//! and JSON functions say what a stored value means.

use crate::migrations::start;
use crate::support::*;
use dqlite::blocking::Database;
use dqlite::{Error, Json, ToValue, Value, named_params, params};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

fn read<T: DeserializeOwned>(db: &Database, expression: &str) -> Result<T, Error> {
    db.query_one(&format!("SELECT {expression} AS it"), params![])
}

#[test]
fn one_row_is_asked_for_with_named_parameters_on_every_handle() {
    let (_node, db) = start();
    db.execute_batch("CREATE TABLE t (n, data); INSERT INTO t VALUES (1, x'0102'), (2, NULL)").unwrap();
    macro_rules! check {
        ($handle:expr) => {
            let sql = "SELECT n, @text FROM t WHERE n BETWEEN :low AND $high OR n = :low";
            let from = |low, high| named_params! { "$high": high, ":low": low, "@text": "a" };
            assert_eq!($handle.query_one::<(i64, String)>(sql, &from(2, 9)).unwrap(), (2, "a".into()));
            assert_eq!($handle.query_optional::<(i64, Value)>(sql, from(3, 9)).unwrap(), None);
            assert!(matches!($handle.query_one::<(i64, Value)>(sql, from(3, 9)), Err(Error::NoRows)));
            assert_error($handle.query_optional::<(i64, Value)>(sql, from(1, 2)), "has 2 rows");
            assert_error($handle.execute("DELETE FROM t WHERE n = :n", named_params! {}), ":n has no value");
        };
    }
    let mut transaction = db.begin_read().unwrap();
    let mut connection = db.connection();
    check!(db);
    check!(transaction);
    check!(connection);
    let values = db.query_as::<Value>("SELECT data FROM t", []).unwrap();
    assert_eq!(values, params![[1_u8, 2], None::<u8>]);
    assert_eq!(
        db.query_one::<Vec<u8>>("SELECT data FROM t WHERE n = ?", vec![Value::Integer(1)]).unwrap(),
        [1, 2]
    );
    assert_eq!(db.query_optional::<Option<u8>>("SELECT data FROM t WHERE n = 2", []).unwrap(), Some(None));
}

/// Checks the text that rusqlite stores for a value, what SQLite takes it for, and that it comes back.
#[track_caller]
fn assert_stored<T: ToValue + DeserializeOwned + PartialEq + Debug>(
    db: &Database,
    value: T,
    text: &str,
    utc: &str,
) {
    db.execute("REPLACE INTO t VALUES (1, ?1, ?1)", params![value]).unwrap();
    let sql = "SELECT plain, strftime('%Y-%m-%d %H:%M:%f', plain), plain, declared FROM t";
    let (stored, meaning, plain, declared): (String, String, T, Option<T>) = db.query_one(sql, []).unwrap();
    assert_eq!((&*stored, &*meaning, &plain, declared.as_ref()), (text, utc, &value, Some(&value)));
    assert_eq!(db.query_one::<T>("SELECT declared FROM t", []).unwrap(), value);
}

#[test]
fn dates_and_times_are_stored_as_rusqlite_stores_them_and_mean_the_same_to_sqlite() {
    let (_node, db) = start();
    db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, plain, declared DATETIME)", []).unwrap();
    let utc = "2024-02-29 23:05:07.250";
    let day = "2024-02-29 00:00:00.000";
    let clock = "2000-01-01 23:05:07.250";
    let zoned = chrono::DateTime::parse_from_rfc3339("2024-02-29T22:35:07.25-00:30").unwrap();
    assert_stored(&db, zoned, "2024-02-29 22:35:07.250-00:30", utc);
    assert_stored(&db, zoned.to_utc(), "2024-02-29 23:05:07.250+00:00", utc);
    assert_stored(&db, zoned.naive_utc(), utc, utc);
    assert_stored(&db, zoned.date_naive(), "2024-02-29", day);
    assert_stored(&db, zoned.naive_utc().time(), "23:05:07.250", clock);
    let odd = zoned.with_timezone(&chrono::FixedOffset::east_opt(1172).unwrap());
    assert_stored(&db, odd, "2024-02-29 23:05:07.250+00:00", utc);

    let civil = jiff::civil::date(2024, 2, 29).at(23, 5, 7, 250_000_000);
    let instant = jiff::Timestamp::from_millisecond(zoned.timestamp_millis()).unwrap();
    assert_stored(&db, instant, "2024-02-29T23:05:07.25Z", utc);
    assert_stored(&db, civil, "2024-02-29T23:05:07.25", utc);
    assert_stored(&db, civil.date(), "2024-02-29", day);
    assert_stored(&db, civil.time(), "23:05:07.25", clock);

    let instant = time::OffsetDateTime::from_unix_timestamp_nanos(instant.as_nanosecond()).unwrap();
    let zoned = instant.to_offset(time::UtcOffset::from_hms(0, -30, 0).unwrap());
    assert_stored(&db, zoned, "2024-02-29 22:35:07.25-00:30", utc);
    assert_stored(&db, instant.to_utc(), "2024-02-29 23:05:07.25", utc);
    assert_stored(&db, instant.date().midnight(), "2024-02-29 00:00:00.0", day);
    assert_stored(&db, instant.date(), "2024-02-29", day);
    assert_stored(&db, instant.time(), "23:05:07.25", clock);
}

#[test]
fn every_form_of_sqlites_date_functions_is_read_as_sqlite_reads_it() {
    let (_node, db) = start();
    type Instants =
        (i64, chrono::DateTime<chrono::Utc>, jiff::Timestamp, time::OffsetDateTime, time::UtcDateTime);
    let sql = "WITH RECURSIVE
        n(s) AS (SELECT -62167219200 UNION ALL SELECT s + 987654321 FROM n WHERE s < 252e9),
        d(s, d) AS (SELECT s, datetime(s, 'unixepoch') FROM n),
        texts(t) AS (VALUES ('2024-02-29'), ('2024-02-29T01:02'), ('2024-02-29 01:02:03.0000000001Z'),
            ('2024-02-29T01:02:03+05:30'), ('2024-02-29 01:02 -08:00')),
        forms(s, v) AS (SELECT s, s FROM d UNION ALL SELECT s, d FROM d
            UNION ALL SELECT s, julianday(d) FROM d
            UNION ALL SELECT strftime('%s', t) + 0, t FROM texts
            UNION ALL VALUES (1709168523, 1709168523.0), (1798286400, 2461401))
        SELECT s, v, v, v, v FROM forms";
    for (seconds, a, b, c, d) in db.query_as::<Instants>(sql, []).unwrap() {
        assert_eq!([a.timestamp(), b.as_second(), c.unix_timestamp(), d.unix_timestamp()], [seconds; 4]);
    }
    assert_eq!(
        read::<chrono::NaiveDate>(&db, "'2024-02-29 00:00:00+01:00'").unwrap().to_string(),
        "2024-02-29"
    );
    for wrong in ["'2023-02-29 00:00:00'", "'soon'", "1709168523000", "NULL", "'12:00'", "1e300"] {
        assert_error(read::<chrono::NaiveDateTime>(&db, wrong), "column it: ");
        assert_error(read::<jiff::Timestamp>(&db, wrong), "column it: ");
        assert_error(read::<time::OffsetDateTime>(&db, wrong), "column it: ");
    }
}

#[test]
fn a_uuid_is_a_blob_of_16_bytes_and_is_also_read_from_text() {
    let (_node, db) = start();
    let id = uuid::Uuid::from_u128(0x67e55044_10b1_426f_9247_bb680e5fe0c8);
    let row: (String, uuid::Uuid) = db.query_one("SELECT quote(?1), ?1", params![id]).unwrap();
    assert_eq!(row, ("X'67E5504410B1426F9247BB680E5FE0C8'".into(), id));
    assert_eq!(read::<uuid::Uuid>(&db, &format!("'{id}'")).unwrap(), id);
    assert_error(read::<uuid::Uuid>(&db, "x'01'"), "column it: ");
}

#[test]
fn json_text_is_parsed_wherever_a_type_asks_for_json() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Point {
        x: i64,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct Note {
        any: serde_json::Value,
        point: Point,
        list: Vec<i64>,
        text: String,
    }
    let (_node, db) = start();
    for value in [json!({"a": [1, 2.5, null]}), json!("5"), json!(5), json!(null), json!(u64::MAX)] {
        assert_eq!(db.query_one::<serde_json::Value>("SELECT json(?)", params![value]).unwrap(), value);
    }
    let sql = "SELECT ?1 AS any, ?1 AS point, json_array(1, json_extract(?1, '$.x')) AS list, ?1 AS text";
    let point = Value::json(&BTreeMap::from([("x", 7)])).unwrap();
    let note =
        Note { any: json!({"x": 7}), point: Point { x: 7 }, list: vec![1, 7], text: r#"{"x":7}"#.into() };
    assert_eq!(db.query_one::<Note>(sql, params![point]).unwrap(), note);
    assert_eq!(db.query_one::<Json<Point>>("SELECT ?", params![point]).unwrap().0, note.point);
    assert_error(read::<serde_json::Value>(&db, "'{broken'"), "column it: the value is no JSON");
    assert_error(read::<Json<Point>>(&db, "'{}'"), "column it: missing field `x`");
    assert_error(Value::json(&BTreeMap::from([([1], 1)])), "no JSON");
    // No type says which columns of such a row have JSON.
    let row = json!({"name": "Ada", "it": "[1]"});
    assert_eq!(read::<serde_json::Value>(&db, "'Ada' AS name, '[1]'").unwrap(), row);
    assert_eq!(json!(read::<BTreeMap<String, serde_json::Value>>(&db, "'Ada' AS name, '[1]'").unwrap()), row);
}

#[test]
fn a_parameter_in_json_is_stored_as_text_or_refused() {
    let (_node, db) = start();
    let second = "SELECT json_extract(:list, '$[1]')";
    assert_eq!(db.query_one::<String>(second, params![Json(["red", "it's"])]).unwrap(), "it's");
    assert_eq!(db.query_one::<i64>(second, named_params! { ":list": Some(Json(&vec![1, 2])) }).unwrap(), 2);
    db.execute("CREATE TABLE t (a, b)", params![]).unwrap();
    let insert = "INSERT INTO t VALUES (?, ?)";
    let values = params![1, Json(BTreeMap::from([([1], 1)]))];
    let refusal = "parameter 2 has no form in JSON";
    assert_error(db.execute(insert, values.clone()), refusal);
    assert_error(db.connection().execute(insert, &values), refusal);
    assert_error(db.transaction(|tx| tx.execute(insert, &values)), refusal);
    db.execute(insert, params![2, b"no JSON"]).unwrap();
    assert_eq!(db.query_as::<i64>("SELECT a FROM t", params![]).unwrap(), [2]);
}

#[test]
fn bytes_are_neither_cut_nor_taken_for_wider_numbers() {
    let (_node, db) = start();
    assert_eq!(read::<([u8; 2],)>(&db, "x'0102'").unwrap().0, [1, 2]);
    assert_error(read::<([u8; 2],)>(&db, "x'010203'"), "column it: invalid length 3");
    assert_eq!(read::<Vec<u8>>(&db, "CAST(x'610062' AS TEXT)").unwrap(), b"a\0b");
    assert_error(read::<(Vec<i64>,)>(&db, "x'0102'"), "column it: the value is a list of bytes");
    assert_eq!(read::<(BTreeSet<i64>,)>(&db, "'[2,1]'").unwrap().0, BTreeSet::from([1, 2]));
    assert_eq!(read::<((f64, f64),)>(&db, "'[1.5,2.5]'").unwrap().0, (1.5, 2.5));
}
