//! Processes of `dqlite serve --cluster` lose their disks while clients write. Each round bootstraps a
//! cluster of 3 or 5 in a random order, kills a minority and empties its directories, perhaps kills the
//! others too, and starts all again in a random order.
//!
//! `LOST_DISKS_ROUNDS` sets the number of rounds (2), and `SEED` the seed of the first one (3).

use crate::served::Served;
use crate::support::*;
use dqlite::{Client, params};
use std::collections::BTreeSet;
use std::fs::{self};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::time::sleep;

fn shuffled<T>(random: &mut Random, mut items: Vec<T>) -> Vec<T> {
    (1..items.len()).rev().for_each(|last| items.swap(last, random.between(0, last as u64) as usize));
    items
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

    fn go_on(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        wait_until("acknowledged writes", || count() >= before + 10);
    }
}

/// Starts the nodes that are down: some at the same moment, some with time to act alone.
fn start_in_any_order(nodes: &mut [Served], random: &mut Random) {
    let down = nodes.iter_mut().filter_map(|node| (!node.is_running()).then_some(node));
    for node in shuffled(random, down.collect()) {
        node.spawn();
        std::thread::sleep(Duration::from_millis(random.one_of(&[0, 0, 50, 900])));
    }
}

/// Waits until all servers vote and name the same leader. Returns their ids.
fn whole(nodes: &[Served]) -> BTreeSet<u64> {
    let view = |node: &Served| {
        let mut client = RawClient::connect(node.address.parse().unwrap())?;
        let servers: Vec<_> = client.servers()?.iter().map(|server| (server.id, server.role)).collect();
        client.leader().map(|(leader, _)| (leader, servers))
    };
    let votes = |node: &Served| {
        node.directory.join("metadata1").exists() && !node.directory.join("past-unknown").exists()
    };
    wait_until("a whole cluster", || {
        let views: Vec<Result<_, Failure>> = nodes.iter().map(view).collect();
        if let Ok((1.., servers)) = &views[0]
            && views.iter().all(|other| *other == views[0])
            && servers.iter().filter(|(_, role)| *role == VOTER).count() == nodes.len()
            && nodes.iter().all(votes)
        {
            return Ok(servers.iter().map(|(id, _)| *id).collect());
        }
        Err(views)
    })
}

async fn round(seed: u64) {
    let random = &mut Random::new(seed);
    let folder = tempfile::tempdir().unwrap();
    // Four rounds in a row have all combinations.
    let (count, others_are_down) = [(5, true), (3, true), (5, false), (3, false)][seed as usize % 4];
    let mut nodes: Vec<_> = (0..count).map(|n| Served::new(folder.path().join(n.to_string()), &[])).collect();
    let addresses: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
    for node in &mut nodes {
        node.options = vec!["--cluster".into(), shuffled(random, addresses.clone()).join(",")];
    }
    let writes = Arc::<Writes>::default();
    let writers: Vec<_> = addresses.iter().map(|one| tokio::spawn(writes.clone().run(one.clone()))).collect();
    let client = Client::builder(&addresses).timeout(max_wait()).build();
    start_in_any_order(&mut nodes, random);
    writes.go_on();
    let ids = whole(&nodes);

    let order = shuffled(random, (0..count).collect());
    let (victims, others) = order.split_at(if random.below(4) == 0 { 1 } else { count / 2 });
    println!("seed {seed}: {victims:?} of {count} lose their disks, others down: {others_are_down}");
    for &number in if others_are_down { &order } else { victims } {
        nodes[number].kill();
    }
    victims.iter().for_each(|&number| fs::remove_dir_all(&nodes[number].directory).unwrap());
    if !others_are_down && random.below(2) == 0 {
        writes.go_on();
    }
    // In half of these rounds, the emptied servers have time to bootstrap a cluster and to acknowledge
    // writes.
    if others_are_down && seed % 8 >= 4 {
        victims.iter().for_each(|&number| nodes[number].spawn());
        sleep(Duration::from_secs(2)).await;
    }
    start_in_any_order(&mut nodes, random);
    writes.go_on();
    assert_eq!(whole(&nodes), ids, "a server has not taken its former place");

    // The rest has a majority only with the servers that have lost their disks.
    others[..count / 2].iter().for_each(|&number| nodes[number].kill());
    writes.go_on();
    writes.have_ended.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let rows = client.database("app").query_as::<i64>("SELECT n FROM t", params![]).await.unwrap();
    let acknowledged = writes.acknowledged.lock().unwrap().clone();
    let lost = &acknowledged - &rows.into_iter().collect();
    assert!(lost.is_empty(), "of {} acknowledged writes, these are lost: {lost:?}", acknowledged.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_minority_that_loses_its_disks_bootstraps_no_second_cluster_and_no_write_is_lost() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = setting("SEED", 3);
    for seed in first..first + setting("LOST_DISKS_ROUNDS", 2) {
        round(seed).await;
    }
}
