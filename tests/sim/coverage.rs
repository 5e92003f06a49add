//! Faults and states that a simulation of many seeds must reach. A simulator that no longer reaches one of
//! them would pass without testing it. The names are those that the worlds pass to `count`.

use std::collections::BTreeMap;

/// States that every simulation of a certain length must reach.
pub struct Required {
    /// Smallest number of seeds.
    seeds: u64,
    /// Shortest time of faults in each seed, in milliseconds.
    faults_ms: u64,
    states: &'static [&'static str],
}

/// Requirements for the simulator of the Raft core.
pub const CORE: &[Required] = &[Required {
    seeds: 1000,
    faults_ms: 60_000,
    states: &[
        "append torn by a crash",
        "cannot receive",
        "cannot send",
        "connections of a living leader lost",
        "crash",
        "disk emptied",
        "disk failed",
        "disk filled by the log",
        "disk put back to an older state",
        "disk stuck",
        "end of a log lost",
        "follower cut off",
        "full disk of a follower",
        "full disk of a leader",
        "leader cut off",
        "log lost since there was one voter",
        "long message",
        "long queue between two servers",
        "loss of a log noticed",
        "message behind a long queue",
        "message duplicated",
        "message late",
        "message lost",
        "message sent another way",
        "messages waited for the disk",
        "older disk that caught up before it was noticed",
        "admin request waited for read leases",
        "pair cut in both directions",
        "pair cut in one direction",
        "pause of a follower",
        "pause of a leader",
        "read back",
        "read back failed",
        "read back for nobody",
        "read back something else",
        "read back to be applied",
        "read back what was dropped",
        "read by lease at once",
        "read lease",
        "read lease refused",
        "requests waited for a transfer",
        "requests waited for the disk",
        "restart while another has a lease",
        "server trusted again after a loss",
        "servers split in two",
        "session in the way",
        "snapshot for another server not found",
        "snapshot for many entries",
        "snapshot in place of the log",
        "snapshot not installed",
        "snapshot not sent",
        "snapshot not written",
        "snapshot on demand",
        "snapshot paid by the log",
        "state machine in use when it had to change",
        "target of a transfer out of reach",
        "what if the faults ended here",
        "world with C servers",
        "world with clocks that run apart",
        "world with quick failover",
        "world with unequal latencies",
    ],
}];

/// Requirements for the simulator with databases.
pub const DATABASES: &[Required] = &[
    Required {
        seeds: 60,
        faults_ms: 1000,
        states: &[
            "change of the configuration",
            "checkpoint",
            "checkpoint under a pipeline",
            "staged transaction committed",
            "staging cut off",
            "client hung up",
            "connections replaced",
            "crash",
            "crash of a leader",
            "crash under an idle lock",
            "databases in use when they had to change",
            "difference with kept and received pages",
            "disk full",
            "disk stuck",
            "entries read back",
            "leader elected",
            "leadership lost",
            "linearizable read on a follower",
            "log truncated",
            "look in an open read transaction",
            "look of a reader",
            "message sent by the disk",
            "messages waited for the disk",
            "network cut",
            "news of the disk that nobody was woken for",
            "outcome: committed",
            "outcome: forgotten",
            "outcome: not committed",
            "page client begins under its lease",
            "page client uses its idle lock",
            "page clients cut off",
            "page commit",
            "page commit refused",
            "page commit repeated",
            "pages from any server",
            "pages with a version",
            "program closes the socket of its lease",
            "pause",
            "pipeline cut off: 1 deep",
            "pipeline cut off: 2 to 7 deep",
            "pipeline cut off: 8 to 31 deep",
            "pipeline cut off: empty",
            "read",
            "read back failed",
            "read of an age on a follower",
            "read of any age without a leader",
            "read lease",
            "read lease refused",
            "read lease with a commit",
            "read lease with a read",
            "read of a page client",
            "refused: busy",
            "refused: disk full",
            "refused: not leader",
            "refused: the statement failed",
            "requests waited for a transfer",
            "requests waited for the disk",
            "snapshot on demand",
            "snapshot stored",
            "snapshot taken",
            "space low",
            "transaction acknowledged",
            "transaction open when leadership ended",
            "transactions proposed together",
            "transfer",
            "undone",
            "write after a read committed",
            "write after a read refused",
        ],
    },
    Required {
        seeds: 2000,
        faults_ms: 1000,
        states: &["append torn by a crash", "message sent another way", "pipeline cut off: 32 deep or more"],
    },
];

/// Panics if a simulation of this length has not counted one of the states that it must reach.
pub fn assert_reached(required: &[Required], seeds: u64, faults_ms: u64, counts: &BTreeMap<&str, u64>) {
    let due = required.iter().filter(|each| seeds >= each.seeds && faults_ms >= each.faults_ms);
    let missed: Vec<_> =
        due.flat_map(|each| each.states).filter(|state| !counts.contains_key(*state)).collect();
    assert!(missed.is_empty(), "no seed has reached {missed:?}");
}

#[test]
#[should_panic(expected = "no seed has reached [\"crash\"]")]
fn a_state_that_no_seed_reaches_fails_the_run() {
    let mut counts: BTreeMap<_, _> = DATABASES[0].states.iter().map(|state| (*state, 1)).collect();
    counts.remove("crash");
    assert_reached(DATABASES, 60, 1000, &counts);
}
