//! Processes of `dqlite serve --cluster` lose their disks while clients write. Each round founds a cluster of
//! 3 or 5 in a random order, kills a minority and empties its directories, perhaps kills the others too, and
//! starts all again in a random order.
//!
//! `LOST_DISKS_ROUNDS` sets the number of rounds (2), and `LOST_DISKS_SEED` the seed of the first one (3).

use crate::support::{PATIENCE, free_address};
use dqlite::{Client, Role, params};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % limit as u64) as usize
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        (1..items.len()).rev().for_each(|last| items.swap(last, self.below(last + 1)));
        items
    }
}

/// Server with the same command line at every start.
struct Machine {
    directory: PathBuf,
    address: String,
    list: String,
    process: Option<Child>,
}

impl Machine {
    fn start(&mut self) {
        let log =
            File::options().create(true).append(true).open(self.directory.with_extension("log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
        command
            .args(["serve", "--address", &self.address, "--cluster", &self.list, "--dir"])
            .arg(&self.directory);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(command.spawn().unwrap());
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    fn has_its_vote(&self) -> bool {
        self.directory.join("metadata1").exists() && !self.directory.join("past-unknown").exists()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.with_extension("log")).unwrap_or_default();
            eprintln!("log of {}:\n{log}", self.address);
        }
    }
}

/// Writes of all clients.
#[derive(Default)]
struct Writes {
    next: AtomicI64,
    acknowledged: Mutex<BTreeSet<i64>>,
    have_ended: AtomicBool,
}

impl Writes {
    /// Writes through one server, as an application does that has just started and knows no other. A second
    /// cluster would acknowledge this, and the row would be missing from the first one.
    async fn run(self: Arc<Writes>, address: String) {
        while !self.have_ended.load(Ordering::Relaxed) {
            let client = Client::builder([&address]).timeout(Duration::from_secs(2)).build();
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let sql = format!("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES ({number})");
            if client.database("app").execute_batch(&sql).await.is_ok() {
                self.acknowledged.lock().unwrap().insert(number);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn go_on(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        let begin = Instant::now();
        while count() < before + 10 {
            assert!(begin.elapsed() < PATIENCE, "no writes are acknowledged");
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Starts the machines that are down: some at the same moment, some with time to act alone.
async fn start_in_any_order(machines: &mut [Machine], random: &mut Random) {
    let down = machines.iter_mut().filter(|machine| machine.process.is_none());
    for machine in random.shuffled(down.collect()) {
        machine.start();
        sleep(Duration::from_millis([0, 0, 50, 900][random.below(4)])).await;
    }
}

/// Waits until all servers vote and name the same leader. Returns their ids.
async fn whole(machines: &[Machine], client: &Client) -> BTreeSet<u64> {
    let begin = Instant::now();
    loop {
        let mut views = Vec::new();
        for machine in machines {
            views.extend(client.view_of(&machine.address).await.ok().map(|view| (view.leader, view.servers)));
        }
        if let [first @ (Some(_), servers), others @ ..] = views.as_slice()
            && others.iter().filter(|other| *other == first).count() == machines.len() - 1
            && servers.iter().filter(|server| server.role == Role::Voter).count() == machines.len()
            && machines.iter().all(Machine::has_its_vote)
        {
            return servers.iter().map(|server| server.id).collect();
        }
        assert!(begin.elapsed() < PATIENCE, "the cluster is not whole: {views:#?}");
        sleep(Duration::from_millis(50)).await;
    }
}

async fn round(seed: u64) {
    let mut random = Random(seed);
    let folder = tempfile::tempdir().unwrap();
    // Four rounds in a row have all combinations.
    let (count, others_are_down) = [(5, true), (3, true), (5, false), (3, false)][seed as usize % 4];
    let addresses: Vec<String> = (0..count).map(|_| free_address().to_string()).collect();
    let mut machines: Vec<Machine> = (0..count)
        .map(|number| Machine {
            directory: folder.path().join(number.to_string()),
            address: addresses[number].clone(),
            list: random.shuffled(addresses.clone()).join(","),
            process: None,
        })
        .collect();
    let writes = Arc::<Writes>::default();
    let writers: Vec<_> = addresses.iter().map(|one| tokio::spawn(writes.clone().run(one.clone()))).collect();
    let client = Client::builder(&addresses).timeout(PATIENCE).build();
    start_in_any_order(&mut machines, &mut random).await;
    writes.go_on().await;
    let ids = whole(&machines, &client).await;

    let order = random.shuffled((0..count).collect());
    let (victims, others) = order.split_at(if random.below(4) == 0 { 1 } else { count / 2 });
    println!("seed {seed}: {victims:?} of {count} lose their disks, others down: {others_are_down}");
    for &number in if others_are_down { &order } else { victims } {
        machines[number].kill();
    }
    victims.iter().for_each(|&number| fs::remove_dir_all(&machines[number].directory).unwrap());
    if !others_are_down && random.below(2) == 0 {
        writes.go_on().await;
    }
    // In half of these rounds, the emptied servers have time to found a cluster and to acknowledge writes.
    if others_are_down && seed % 8 >= 4 {
        victims.iter().for_each(|&number| machines[number].start());
        sleep(Duration::from_secs(2)).await;
    }
    start_in_any_order(&mut machines, &mut random).await;
    writes.go_on().await;
    assert_eq!(whole(&machines, &client).await, ids, "a server has not taken its former place");

    // The rest has a majority only with the servers that have lost their disks.
    others[..count / 2].iter().for_each(|&number| machines[number].kill());
    writes.go_on().await;
    writes.have_ended.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let rows = client.database("app").query_as::<i64>("SELECT n FROM t", params![]).await.unwrap();
    let acknowledged = writes.acknowledged.lock().unwrap().clone();
    let lost = &acknowledged - &rows.into_iter().collect();
    assert!(lost.is_empty(), "of {} acknowledged writes, these are lost: {lost:?}", acknowledged.len());
}

#[tokio::test]
async fn a_minority_that_loses_its_disks_founds_no_second_cluster_and_no_write_is_lost() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = setting("LOST_DISKS_SEED", 3);
    for seed in first..first + setting("LOST_DISKS_ROUNDS", 2) {
        round(seed).await;
    }
}
