use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;

/// Longest wait for an event that must happen.
const LONG: Duration = Duration::from_secs(60);

/// Name servers of the tests by the last label of a name. Each gets the questions with a way to answer.
static NAME_SERVERS: Mutex<BTreeMap<String, Sender<Sender<LookupResult>>>> = Mutex::new(BTreeMap::new());

fn ask_test(host: &str) -> LookupResult {
    let (answer, answered) = channel();
    let _ = NAME_SERVERS.lock().unwrap()[host.rsplit('.').next().unwrap()].send(answer);
    answered.recv().unwrap_or(Ok(Vec::new()))
}

struct Zone {
    resolver: &'static Resolver,
    questions: Receiver<Sender<LookupResult>>,
}

impl Zone {
    fn new(label: &str) -> Zone {
        let (ask, questions) = channel();
        NAME_SERVERS.lock().unwrap().insert(label.into(), ask);
        Zone { resolver: Box::leak(Box::new(Resolver::new(ask_test))), questions }
    }

    fn get(&self, address: &str, limit: Duration) -> String {
        match self.resolver.look_up_blocking(address, limit) {
            Ok(found) => found[0].to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Answers the only question, and waits until its thread has ended.
    fn answer(&self, outcome: LookupResult) {
        self.questions.recv_timeout(LONG).unwrap().send(outcome).unwrap();
        self.wait_until_idle();
    }

    fn wait_until_idle(&self) {
        let begin = Instant::now();
        while self.resolver.lock().threads > 0 {
            assert!(begin.elapsed() < LONG);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn at(host: u8) -> LookupResult {
    Ok(vec![SocketAddr::from(([10, 0, 0, host], 0))])
}

fn failure(is_definite: bool) -> LookupResult {
    Err(LookupFailure { text: "no luck".into(), is_definite })
}

#[test]
fn a_late_result_is_kept_and_serves_while_the_next_lookup_hangs() {
    let zone = Zone::new("late");
    for _ in 0..3 {
        assert!(zone.get("db.late:1", Duration::ZERO).contains("lookup of db.late has no answer yet"));
    }
    assert_eq!(zone.resolver.lock().threads, 1);
    zone.answer(at(1));
    assert_eq!(zone.get("db.late:2", LONG), "10.0.0.1:2");
    zone.answer(at(2));
    assert_eq!(zone.get("db.late:2", LONG), "10.0.0.2:2", "the name is followed");
}

#[test]
fn a_slow_name_is_not_awaited_again() {
    let zone = Zone::new("slow");
    zone.get("db.slow:1", 2 * REFRESH_WAIT);
    zone.answer(at(1));
    assert_eq!(zone.resolver.begin("db.slow", LONG).unwrap().limit, Duration::ZERO);
}

#[test]
fn only_a_name_that_does_not_exist_loses_its_addresses() {
    let zone = Zone::new("failing");
    let after = |outcome| {
        zone.get("db.failing:1", Duration::ZERO);
        zone.answer(outcome);
        zone.get("db.failing:1", Duration::ZERO)
    };
    assert_eq!(after(failure(false)), "cannot look up db.failing: no luck");
    assert_eq!(after(at(1)), "10.0.0.1:1");
    assert_eq!(after(failure(false)), "10.0.0.1:1");
    assert_eq!(after(failure(true)), "cannot look up db.failing: no luck");
}

#[tokio::test]
async fn all_who_wait_get_the_result_of_one_lookup() {
    let Zone { resolver, questions } = Zone::new("shared");
    let answer = async { questions.recv_timeout(LONG).unwrap().send(at(1)).unwrap() };
    let (one, other, ()) =
        tokio::join!(resolver.look_up("db.shared:1", LONG), resolver.look_up("db.shared:2", LONG), answer);
    assert_eq!(format!("{} {}", one.unwrap()[0], other.unwrap()[0]), "10.0.0.1:1 10.0.0.1:2");
    assert!(questions.try_recv().is_err());
}

#[test]
fn threads_and_names_have_limits() {
    let zone = Zone::new("many");
    for number in 0..NAMES_MAX {
        zone.get(&format!("{number}.many:1"), Duration::ZERO);
    }
    assert_eq!(zone.resolver.lock().threads, THREADS_MAX);
    assert!(zone.get("further.many:1", Duration::ZERO).contains("other names wait"));
    for _ in 0..NAMES_MAX {
        zone.questions.recv_timeout(LONG).unwrap().send(at(1)).unwrap();
    }
    zone.wait_until_idle();
    assert!(zone.get("further.many:1", Duration::ZERO).contains("no answer yet"));
    let names = zone.resolver.lock();
    assert_eq!(names.by_host.len(), NAMES_MAX);
    assert!(!names.by_host.contains_key("0.many"));
}

#[test]
fn numeric_and_invalid_addresses_need_no_lookup() {
    let zone = Zone::new("none");
    assert_eq!(zone.get("[fe80::1%7]:1", LONG), "[fe80::1%7]:1");
    for address in ["db.none", "db.none:http", &format!("{}.none:1", "x".repeat(NAME_SIZE_MAX))] {
        assert!(zone.get(address, LONG).contains("expected HOST:PORT"), "{address}");
    }
    assert!(zone.resolver.lock().by_host.is_empty());
}
