//! History of the clients' operations. Checks that it is linearizable, for a list that is only appended to.
//!
//! Each append has its own value, so the final list shows the order of the appends. A read that saw `n`
//! values belongs after the n-th append. This order is the only possible one, and must not contradict real
//! time.

use std::collections::BTreeMap;

/// Operation of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Append { value: u64 },
    Read,
}

/// Result of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// No answer arrived, or the operation may or may not have been executed.
    Unknown,
    /// The operation was certainly not executed.
    Refused,
    Appended,
    /// The list had this length.
    Saw(u64),
}

#[derive(Debug, Clone)]
struct Record {
    operation: Operation,
    invoked: u64,
    /// Time and result of the end.
    ended: Option<(u64, Outcome)>,
}

/// All operations, by their number.
#[derive(Debug, Clone, Default)]
pub struct History {
    records: Vec<Record>,
}

impl History {
    pub fn invoke(&mut self, now: u64, operation: Operation) -> usize {
        self.records.push(Record { operation, invoked: now, ended: None });
        self.records.len() - 1
    }

    pub fn end(&mut self, now: u64, number: usize, outcome: Outcome) {
        let record = &mut self.records[number];
        assert!(record.ended.is_none(), "operation {number} ended twice");
        record.ended = Some((now, outcome));
    }

    pub fn operation(&self, number: usize) -> Operation {
        self.records[number].operation
    }

    /// Returns the result of an operation, if it has ended.
    pub fn outcome(&self, number: usize) -> Option<Outcome> {
        self.records[number].ended.map(|(_, outcome)| outcome)
    }

    /// Returns the number of successful appends and reads.
    pub fn successes(&self) -> (u64, u64) {
        let count = |wanted: fn(&Outcome) -> bool| {
            self.records.iter().filter(|r| r.ended.as_ref().is_some_and(|(_, o)| wanted(o))).count() as u64
        };
        (count(|o| *o == Outcome::Appended), count(|o| matches!(o, Outcome::Saw(_))))
    }

    /// Checks the history against the final list.
    pub fn check(&self, list: &[u64]) -> Result<(), String> {
        let mut positions = BTreeMap::new();
        for (position, value) in list.iter().enumerate() {
            if positions.insert(*value, position as u64).is_some() {
                return Err(format!("value {value} was appended twice"));
            }
        }
        // Each moment: time, whether it is an end, number of the operation, place in the order.
        let mut moments = Vec::new();
        for (number, record) in self.records.iter().enumerate() {
            let outcome = record.ended.map_or(Outcome::Unknown, |(_, outcome)| outcome);
            let place = match (record.operation, outcome) {
                (Operation::Append { value }, Outcome::Refused) => {
                    if positions.contains_key(&value) {
                        return Err(format!("append of {value} was refused and happened"));
                    }
                    continue;
                }
                (Operation::Append { value }, outcome) => match positions.get(&value) {
                    Some(position) => 2 * (position + 1),
                    None if outcome == Outcome::Appended => {
                        return Err(format!("append of {value} was acknowledged and is lost"));
                    }
                    None => continue,
                },
                (Operation::Read, Outcome::Saw(length)) => 2 * length + 1,
                (Operation::Read, _) => continue,
            };
            moments.push((record.invoked, false, number, place));
            if let Some((ended, outcome)) = record.ended
                && outcome != Outcome::Unknown
            {
                moments.push((ended, true, number, place));
            }
        }
        // Operations that end and begin at the same time may be concurrent, so beginnings come first.
        moments.sort_unstable();
        let mut latest = (0, usize::MAX);
        for (time, ends, number, place) in moments {
            if ends {
                latest = latest.max((place, number));
            } else if place < latest.0 {
                let late = &self.records[latest.1];
                let early = &self.records[number];
                return Err(format!(
                    "not linearizable: {:?} ended before {:?} began at {time}, which did not see it\n  \
                     {late:?}\n  {early:?}",
                    late.operation, early.operation
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_read_a_lost_append_and_a_wrong_order_are_found() {
        let mut history = History::default();
        let first = history.invoke(1, Operation::Append { value: 10 });
        history.end(2, first, Outcome::Appended);
        let read = history.invoke(3, Operation::Read);
        let second = history.invoke(3, Operation::Append { value: 11 });
        history.end(4, read, Outcome::Saw(1));
        assert_eq!(history.check(&[10, 11]), Ok(()));
        assert!(history.check(&[11]).is_err(), "acknowledged and lost");
        assert!(history.check(&[11, 10]).is_err(), "wrong order");
        history.end(5, second, Outcome::Appended);
        let stale = history.invoke(6, Operation::Read);
        history.end(7, stale, Outcome::Saw(1));
        assert!(history.check(&[10, 11]).is_err(), "stale");
    }

    #[test]
    fn a_read_must_not_go_back_before_another_read() {
        let mut history = History::default();
        history.invoke(1, Operation::Append { value: 10 });
        for (time, seen) in [(2, 1), (4, 0)] {
            let read = history.invoke(time, Operation::Read);
            history.end(time + 1, read, Outcome::Saw(seen));
        }
        assert!(history.check(&[10]).is_err());
    }
}
