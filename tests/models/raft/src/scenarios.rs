//! The bounds of the searches. A scenario begins with a fixed prologue. Each of its events then happens at
//! most once, at any moment and in any order.

use crate::raft::RaftDefect::{self, *};
use crate::server::Event::{self, *};
use crate::server::{Id, Settings};

/// Event of a prologue on a server. All messages then arrive, except those of a server that is cut off.
type Act = (Id, Event, Option<Id>);

pub struct Scenario {
    pub name: &'static str,
    pub settings: Settings,
    /// Server whose clock is as slow as leases allow.
    pub slow_clock: Option<Id>,
    /// Sender and receiver of a connection on which messages may overtake others.
    pub reordered: Option<(Id, Id)>,
    pub prologue: &'static [Act],
    pub events: &'static [(Id, Event)],
    /// Server that can lead after all events. The search must reach such a state.
    pub last_leader: Id,
    /// Whether `last_leader` must instead report that the cluster waits for an operator.
    pub waits: bool,
    /// Planted defects that must break a promise.
    pub finds: &'static [RaftDefect],
}

const USUAL: Settings = Settings {
    quick_timeout_ms: None,
    slow_disk: None,
    short_promise: None,
    gives_up_commits: false,
    defect: None,
};
/// Server 1 is elected, and all have its first entry.
const ELECTED: Act = (1, Timer, None);
const LED: Scenario = Scenario {
    name: "",
    settings: USUAL,
    slow_clock: None,
    reordered: None,
    prologue: &[ELECTED],
    events: &[],
    last_leader: 3,
    waits: false,
    finds: &[],
};

/// Servers 1 and 2 commit an entry that server 3 lacks.
const WRITTEN: Act = (1, Write, Some(3));
/// The leader sends heartbeats, ordinary ones or those of quick failover.
const HEARTBEAT: Act = (1, Timer, None);
/// The leader sends them while server 3 is cut off.
const UNHEARD: Act = (1, Timer, Some(3));
/// The next messages get a new stamp.
const LATER: Act = (1, Pause(1), None);
const SHORT_PROMISE: Settings = Settings { short_promise: Some(2), ..USUAL };
const C_API: Settings = Settings { gives_up_commits: true, ..USUAL };
const SLOW_FOLLOWER: Settings = Settings { slow_disk: Some(2), ..USUAL };

pub static SCENARIOS: &[Scenario] = &[
    // Elections and disks, on which all else rests.
    Scenario {
        name: "election",
        prologue: &[],
        events: &[(1, Timer), (3, Timer)],
        finds: &[VoteTwice],
        ..LED
    },
    Scenario {
        name: "slow-vote",
        settings: SLOW_FOLLOWER,
        prologue: &[],
        events: &[(1, Timer), (3, Timer), (2, Restart)],
        finds: &[AnswerBeforeVoteIsDurable, TermNotPersisted],
        ..LED
    },
    Scenario {
        name: "slow-follower",
        settings: SLOW_FOLLOWER,
        events: &[(1, Write), (2, Restart), (3, Timer)],
        finds: &[AcknowledgeBeforePersist],
        ..LED
    },
    Scenario {
        name: "slow-leader",
        settings: Settings { slow_disk: Some(1), ..USUAL },
        events: &[(1, Write), (1, Restart), (3, Timer)],
        finds: &[LeaderCountsUnpersisted],
        ..LED
    },
    Scenario {
        name: "conflict",
        prologue: &[ELECTED, (1, Write, Some(1)), (1, Write, Some(1)), (3, Timer, Some(1))],
        events: &[(3, Timer), (1, Timer), (1, Timer)],
        last_leader: 1,
        finds: &[VoteIgnoresLastTerm, KeepConflictingTail],
        ..LED
    },
    Scenario {
        name: "overtaking",
        reordered: Some((1, 2)),
        events: &[(1, Write), (1, Write)],
        last_leader: 1,
        finds: &[TruncateMatchingTail],
        ..LED
    },
    // Leases and the promise not to vote.
    Scenario {
        name: "lease",
        slow_clock: Some(1),
        events: &[(3, Timer), (1, Timer), (2, Disconnect), (2, Pause(150))],
        finds: &[LeaseWithoutMargin, LeaseFromArrival, ConnectionLostIsDeath, NoLeaseSupport],
        ..LED
    },
    Scenario {
        name: "contact",
        events: &[(3, Timer), (1, Timer), (1, Contact(2))],
        finds: &[ContactRenewsLease],
        ..LED
    },
    Scenario {
        name: "promise",
        events: &[(3, Timer), (1, Timer), (2, Restart), (1, Read)],
        finds: &[LeaseForgottenByRestart, ReadWithoutRound],
        ..LED
    },
    Scenario {
        name: "short-promise",
        settings: SHORT_PROMISE,
        prologue: &[(2, Restart, None), ELECTED],
        events: &[(3, Timer), (1, Timer), (2, Disconnect), (2, Pause(60))],
        finds: &[LeaseByOwnSetting],
        ..LED
    },
    Scenario {
        name: "shortened-promise",
        settings: SHORT_PROMISE,
        events: &[(3, Timer), (1, Timer), (2, Restart), (2, Pause(60))],
        finds: &[RestartShortensPromise],
        ..LED
    },
    Scenario {
        name: "first-read",
        prologue: &[ELECTED, WRITTEN],
        events: &[(2, Timer), (2, Read), (1, Read)],
        last_leader: 2,
        finds: &[ReadBeforeTermCommit, ReadQuorumTooSmall],
        ..LED
    },
    Scenario {
        name: "transfer",
        events: &[(1, TransferTo(3)), (1, ReadLease), (1, Timer)],
        finds: &[LeaseAfterTransfer, TransferIgnoresReadLeases],
        ..LED
    },
    Scenario {
        name: "failed-transfer",
        events: &[(1, TransferTo(3)), (1, Pause(3000)), (1, Timer)],
        finds: &[LeaseBackAfterTransfer],
        ..LED
    },
    Scenario {
        name: "read-lease",
        reordered: Some((3, 1)),
        events: &[(3, Timer), (1, Timer), (1, ReadLease)],
        finds: &[VoteIgnoresReadLeases],
        ..LED
    },
    Scenario {
        name: "late-read-lease",
        prologue: &[ELECTED, (2, Disconnect, None), (3, Disconnect, None)],
        events: &[(1, Pause(100)), (1, ReadLease), (3, Timer)],
        finds: &[ReadLeaseOutlastsLease],
        ..LED
    },
    Scenario {
        name: "demotion",
        events: &[(1, Demote(1)), (1, ReadLease), (3, Timer)],
        finds: &[RemovedLeaderCountsItself, StandbysCount],
        ..LED
    },
    // Quick failover, whose alarm comes here before the lease ends.
    Scenario {
        name: "quick",
        settings: Settings { quick_timeout_ms: Some(100), ..USUAL },
        slow_clock: Some(1),
        prologue: &[ELECTED, HEARTBEAT, HEARTBEAT, UNHEARD, UNHEARD, UNHEARD, (3, Timer, None)],
        events: &[(3, Timer), (2, Timer), (1, Timer), (2, Pause(50))],
        finds: &[LeaseWithoutMargin],
        ..LED
    },
    // Amnesia and healing.
    Scenario {
        name: "amnesia",
        prologue: &[ELECTED, LATER],
        events: &[(1, Write), (2, Wipe), (3, Timer)],
        finds: &[AmnesiacVotes, AmnesiacCounts],
        ..LED
    },
    Scenario {
        name: "healing",
        prologue: &[ELECTED, LATER],
        events: &[(1, Write), (2, LoseEnd), (3, Timer)],
        finds: &[AmnesiacVotes],
        ..LED
    },
    Scenario {
        name: "healed-restart",
        prologue: &[ELECTED, WRITTEN, (2, LoseEnd, None), (2, Restart, None)],
        events: &[(1, Timer), (3, Timer)],
        last_leader: 1,
        finds: &[AmnesiaEndedByRestart],
        ..LED
    },
    Scenario {
        name: "healed-candidate",
        // The first timer of server 2 begins a roll call.
        prologue: &[ELECTED, WRITTEN, (2, LoseEnd, None), (2, Timer, None)],
        events: &[(1, Timer), (2, Timer)],
        last_leader: 1,
        finds: &[AmnesiacCampaigns, AmnesiaEndedByAnyEntry],
        ..LED
    },
    Scenario {
        name: "healed-leader",
        prologue: &[ELECTED, WRITTEN],
        events: &[(1, LoseEnd), (2, Timer), (3, Timer)],
        last_leader: 2,
        ..LED
    },
    Scenario {
        name: "interrupted-catch-up",
        prologue: &[ELECTED, LATER, (2, Wipe, None)],
        events: &[(1, Write), (2, Restart)],
        last_leader: 1,
        ..LED
    },
    // Roll calls. In the scenarios above, those of a single server must not count.
    Scenario {
        name: "two-healed",
        prologue: &[ELECTED, WRITTEN, (2, LoseEnd, None), (3, LoseEnd, None), LATER, HEARTBEAT, HEARTBEAT],
        events: &[(2, Timer), (1, Timer), (1, Write)],
        last_leader: 1,
        ..LED
    },
    Scenario {
        name: "two-logs-lost",
        prologue: &[
            ELECTED,
            WRITTEN,
            (1, Restart, None),
            (2, LoseLog, None),
            (3, LoseLog, None),
            (1, Timer, None),
        ],
        events: &[(1, Timer), (1, Timer), (1, Timer)],
        last_leader: 1,
        ..LED
    },
    Scenario {
        name: "all-put-back",
        settings: C_API,
        prologue: &[
            ELECTED,
            (1, Write, None),
            WRITTEN,
            (1, LoseEnd, None),
            (2, LoseEnd, None),
            (3, LoseEnd, None),
            (1, Timer, None),
            (3, Timer, None),
        ],
        events: &[(1, Timer), (1, Timer)],
        last_leader: 1,
        ..LED
    },
    Scenario {
        name: "stale-survivor",
        settings: C_API,
        prologue: &[
            ELECTED,
            WRITTEN,
            (1, Write, Some(3)),
            (1, LoseEnd, None),
            (2, LoseEnd, None),
            (2, LoseEnd, None),
            (1, Timer, None),
            (1, Timer, None),
        ],
        events: &[(3, Timer), (1, Timer)],
        last_leader: 1,
        finds: &[AmnesiacVotes],
        ..LED
    },
    Scenario {
        name: "lost-commit",
        prologue: &[ELECTED, WRITTEN, (1, LoseEnd, None), (2, LoseEnd, None), (1, Timer, None)],
        events: &[(1, Timer), (1, Timer), (3, Timer)],
        last_leader: 1,
        waits: true,
        finds: &[RollCallIgnoresLostCommits],
        ..LED
    },
    Scenario {
        name: "lost-commit-after-demotion",
        prologue: &[
            ELECTED,
            (1, Demote(3), None),
            WRITTEN,
            (1, LoseEnd, None),
            (2, LoseEnd, None),
            (1, Timer, None),
        ],
        events: &[(1, Timer), (1, Timer), (2, Timer)],
        last_leader: 1,
        waits: true,
        finds: &[RollCallIgnoresLostCommits],
        ..LED
    },
    // Server 1 loses the demotion of server 3, but server 2 still has it.
    Scenario {
        name: "lost-demotion",
        prologue: &[
            ELECTED,
            (1, Demote(3), Some(3)),
            (1, Write, Some(2)),
            (1, LoseEnd, None),
            (1, LoseEnd, None),
            (3, LoseLog, None),
            (2, Timer, None),
        ],
        events: &[(2, Timer), (2, Timer), (2, Timer)],
        last_leader: 2,
        ..LED
    },
    // Moves to new disks, which raise no alarm.
    Scenario {
        name: "all-moved",
        prologue: &[
            ELECTED,
            WRITTEN,
            (1, Move, None),
            (2, Move, None),
            (3, Move, None),
            (1, Timer, None),
            (1, Timer, None),
        ],
        events: &[(1, Timer), (1, Timer)],
        last_leader: 1,
        finds: &[ElectionEndsAmnesia],
        ..LED
    },
    // Server 3 has missed the election that followed the roll call.
    Scenario {
        name: "moved-and-restarted",
        prologue: &[
            ELECTED,
            WRITTEN,
            (1, Move, None),
            (2, Move, None),
            (3, Move, None),
            (1, Timer, None),
            (1, Timer, None),
            (1, Timer, Some(3)),
        ],
        events: &[(1, Timer), (3, Timer), (2, Restart)],
        last_leader: 1,
        ..LED
    },
    Scenario {
        name: "moved-after-demotion",
        prologue: &[ELECTED, (1, Demote(3), Some(3)), (2, Restart, None), (1, Move, None), (1, Timer, None)],
        events: &[(1, Timer), (1, Timer), (3, Timer)],
        last_leader: 1,
        finds: &[ElectionEndsAmnesia],
        ..LED
    },
    // Forced configurations.
    Scenario {
        name: "forced-two",
        events: &[(1, Write), (2, Force(&[2, 3])), (3, Timer)],
        finds: &[VoteIgnoresLog, HalfIsQuorum],
        ..LED
    },
    Scenario {
        name: "forced-all",
        prologue: &[ELECTED, WRITTEN, (1, Force(&[1, 2, 3]), None)],
        events: &[(2, Timer), (3, Timer)],
        last_leader: 2,
        finds: &[NoConsistencyCheck],
        ..LED
    },
    Scenario {
        name: "forced-alone",
        events: &[(1, Write), (3, Force(&[3])), (3, Timer), (3, Write)],
        finds: &[ConfigurationAtCommit],
        ..LED
    },
];
