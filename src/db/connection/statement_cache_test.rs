use super::*;
use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
use crate::vfs::{Vfs, VfsConnection};

struct Bench {
    sqlite: VfsConnection,
    cache: StatementCache,
}

impl Bench {
    fn new(room: &Arc<CacheRoom>) -> Bench {
        let vfs = Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap();
        vfs.create_database("test").unwrap();
        Bench { sqlite: vfs.connect("test").unwrap(), cache: StatementCache::new(room.clone()) }
    }

    /// Runs the first statement of `sql`. Returns the offset of the remaining text if it was cached.
    fn run(&mut self, sql: &str) -> Option<usize> {
        let cached = self.cache.take(sql.as_bytes());
        let tail_offset = cached.as_ref().map(|(_, tail_offset)| *tail_offset);
        let mut compiled = cached.map(|(compiled, _)| compiled).unwrap_or_else(|| {
            let text = self.sqlite.prepare(sql.as_bytes()).unwrap();
            let ticket = self.cache.ticket(sql.as_bytes(), text.tail_offset);
            Compiled { statement: text.statement.unwrap(), columns: ResultColumns::default(), ticket }
        });
        compiled.statement.step().unwrap();
        compiled.statement.reset();
        self.cache.keep(compiled);
        tail_offset
    }

    fn admit(&mut self, sql: &str) {
        assert_eq!([self.run(sql), self.run(sql)], [None, None], "{sql}");
    }
}

fn room(heap_limit: u64) -> Arc<CacheRoom> {
    let budget = Arc::new(MemoryBudget::default());
    budget.set_heap_limit(heap_limit);
    Arc::new(CacheRoom::new(budget))
}

#[test]
fn a_statement_is_found_only_where_sqlite_would_end_it_too() {
    let mut bench = Bench::new(&room(u64::MAX));
    bench.admit("SELECT 1; SELECT 2");
    assert_eq!(bench.run("SELECT 1; SELECT 3"), Some(9));
    assert_eq!(bench.run("SELECT 1;"), Some(9));
    assert_eq!(bench.run("SELECT 12"), None);
    bench.admit("SELECT 2 -- ;");
    assert_eq!(bench.run("SELECT 2 -- ;"), Some(13));
    assert_eq!(bench.run("SELECT 2 -- ;\0"), Some(13));
    assert_eq!(bench.run("SELECT 2 -- ;\n + 1"), None);
    bench.admit("SELECT ';a'");
    assert_eq!(bench.run("SELECT ';b'"), None);
    assert_eq!(bench.run("SELECT ';a'"), Some(11));
}

#[test]
fn texts_that_never_repeat_take_no_memory_and_displace_nothing() {
    let mut bench = Bench::new(&room(u64::MAX));
    bench.admit("SELECT 'often'");
    let size = bench.cache.size;
    for number in 0..2 * SEEN_MAX {
        bench.run(&format!("SELECT {number}"));
    }
    assert_eq!((bench.cache.size, bench.cache.seen.as_flattened().len()), (size, SEEN_MAX));
    assert!(bench.run("SELECT 'often'").is_some());
}

#[test]
fn the_least_recently_used_statements_make_room() {
    let mut bench = Bench::new(&room(u64::MAX));
    let text = |number| format!("SELECT {number}, '{}'", "x".repeat(10_000));
    bench.admit("SELECT 'often'");
    for number in 0..200 {
        bench.admit(&text(number));
        assert!(bench.run("SELECT 'often'").is_some());
        assert!(bench.cache.size <= CONNECTION_SIZE_MAX);
    }
    assert!(bench.run(&text(199)).is_some() && bench.run(&text(0)).is_none());
}

#[test]
fn all_connections_together_stay_within_their_share_of_the_budget() {
    const SHARE: u64 = 100_000;
    let room = room(SHARE * HEAP_DIVISOR);
    let mut benches: Vec<_> = (0..20).map(|_| Bench::new(&room)).collect();
    for bench in &mut benches {
        (0..20).for_each(|number| bench.admit(&format!("SELECT {number}")));
    }
    let used = room.used.load(Relaxed);
    assert_eq!(used, benches.iter().map(|bench| bench.cache.size).sum::<u64>());
    assert!(SHARE / 2 < used && used <= SHARE, "{used}");
    drop(benches);
    assert_eq!(room.used.load(Relaxed), 0);
}
