//! Tests of the search with servers in memory, on a clock that only timers advance.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{advance, sleep};

use super::*;
use crate::cluster_id::Lineage;
use crate::routing::followers::unless_outrun;
use crate::routing::locator::LeaderLocator;
use crate::wire::frame::{FrameHeader, HEADER_SIZE};
use crate::wire::response::{self, ClusterFormat};
use crate::wire::{failure, members};
use crate::{Client, Error};

/// Leader that a server names, the voters that it lists, and the delay of its answers in milliseconds. Digits
/// after the voters are the ids of its cluster, the current one first; 0 is a new cluster without one.
type State = (&'static str, &'static str, u64);

const NEVER: u64 = 1_000_000;

/// Servers whose addresses are letters. All others refuse connections.
#[derive(Clone, Default)]
struct Network(Arc<Mutex<HashMap<String, State>>>);

impl Network {
    fn of(servers: &[(&str, State)]) -> Network {
        let network = Network::default();
        network.set(servers);
        network
    }

    fn set(&self, servers: &[(&str, State)]) {
        *self.0.lock() = servers.iter().map(|(address, state)| ((*address).into(), *state)).collect();
    }

    fn state(&self, address: &str) -> io::Result<State> {
        Ok(*self.0.lock().get(address).ok_or(io::ErrorKind::ConnectionRefused)?)
    }

    fn client(&self, named: &str) -> Client {
        Client::builder(named.chars()).dialer(self.dialer()).build()
    }

    fn dialer(&self) -> Dialer {
        let network = self.clone();
        Dialer::new(move |address: String| {
            let network = network.clone();
            async move {
                network.state(&address)?;
                let (near, far) = duplex(4096);
                tokio::spawn(serve(network, address, far));
                Ok(near)
            }
        })
    }
}

async fn serve(network: Network, address: String, mut stream: DuplexStream) -> io::Result<()> {
    stream.read_u64_le().await?;
    loop {
        let mut header = [0; HEADER_SIZE];
        stream.read_exact(&mut header).await?;
        let header = FrameHeader::decode(header);
        let mut body = vec![0; header.body_size() as usize];
        stream.read_exact(&mut body).await?;
        let (leader, voters, delay_ms) = network.state(&address)?;
        let is_new = voters.ends_with('0');
        let (voters, ids) =
            voters.split_at(voters.find(|c: char| c.is_ascii_digit()).unwrap_or(voters.len()));
        let ids: Vec<_> = ids.bytes().filter_map(|digit| ClusterId::new((digit - b'0').into())).collect();
        let mut out = BytesMut::new();
        match Request::decode(header, body.into()).unwrap() {
            Request::Leader => response::server(&mut out, leader.len() as u64, leader.as_bytes()),
            Request::Members => {
                let entry = |at| {
                    let address = &voters[at..=at];
                    ServerEntry { id: address.as_bytes()[0].into(), address, role: 0 }
                };
                let entries: Vec<_> = (0..voters.len()).map(entry).collect();
                match ids.split_first() {
                    Some((id, former)) => {
                        let lineage = Lineage { id: *id, former: former.to_vec() };
                        members::encode(&mut out, entries.into_iter(), Some(&lineage));
                    }
                    None if is_new => members::encode(&mut out, entries.into_iter(), None),
                    None => response::servers(&mut out, ClusterFormat::V1, entries),
                }
            }
            _ => failure::UNKNOWN_CLUSTER_FORMAT.encode(&mut out),
        }
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }
        stream.write_all(&out).await?;
    }
}

/// Returns the leader that a client finds, and how many milliseconds this takes.
async fn found(client: &Client) -> (String, u128) {
    let begun = Instant::now();
    (client.leader().await.unwrap().address, begun.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn a_lone_bootstrap_node_that_answers_first_is_not_followed() {
    let network = Network::of(&[("a", ("a", "a", 0)), ("b", ("b", "abc", 100)), ("c", ("b", "abc", 100))]);
    assert_eq!(found(&network.client("abc")).await.0, "b");
}

#[tokio::test(start_paused = true)]
async fn a_stall_of_the_client_is_no_silence_of_its_servers() {
    let network = Network::of(&[("a", ("a", "a2", 0)), ("b", ("b", "abc1", 100)), ("c", ("b", "abc1", 100))]);
    for stall_ms in [600, 2000] {
        let stall = || async {
            sleep(Duration::from_millis(10)).await;
            advance(Duration::from_millis(stall_ms)).await;
        };
        let client = network.client("abc");
        let ((leader, _), ()) = tokio::join!(found(&client), stall());
        assert_eq!(leader, "b");

        let locator =
            LeaderLocator::new(network.dialer(), None, ["a", "b", "c"].map(String::from).into(), None);
        let listing = listing_of(&mut locator.dial("a").await.unwrap()).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(5);
        let (census, ()) = tokio::join!(locator.admit("a", &listing, deadline), stall());
        assert!(census.unwrap_err().starts_with("belongs to another cluster"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_returns_without_its_servers_is_left() {
    let network = Network::of(&[("a", ("a", "abc", 0)), ("b", ("a", "abc", 0)), ("c", ("a", "abc", 0))]);
    let client = network.client("a");
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("a", ("a", "a", 0)), ("b", ("c", "abc", 10)), ("c", ("c", "abc", 10))]);
    assert_eq!(found(&client).await.0, "c");
}

#[tokio::test(start_paused = true)]
async fn a_tie_fails_at_once_and_names_both_clusters() {
    let network = Network::of(&[("a", ("a", "a", 0)), ("x", ("x", "x", 0))]);
    let begun = Instant::now();
    let error = network.client("ax").leader().await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::TwoClusters(_))), "{error}");
    let text = error.to_string();
    assert!(["two clusters", "a leads [a]", "x leads [x]"].iter().all(|part| text.contains(part)), "{text}");
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn silent_servers_delay_the_search_only_if_they_could_outvote_the_leader() {
    let silent = ("", "", NEVER);
    let network =
        Network::of(&[("a", silent), ("b", ("b", "abc", 0)), ("c", ("b", "abc", 0)), ("x", silent)]);
    for (named, expected) in
        [("abc", Duration::ZERO), ("xbc", Duration::ZERO), ("ab", MEMBER_MAX_WAIT), ("xb", STRANGER_MAX_WAIT)]
    {
        assert_eq!(found(&network.client(named)).await, ("b".into(), expected.as_millis()), "{named}");
    }
    let hasty = network.client("xb").with_timeout(Duration::from_millis(100));
    assert_eq!(found(&hasty).await, ("b".into(), 50));
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_short_limit_get_past_a_silent_leader() {
    let network = Network::of(&[("a", ("a", "abc", 0))]);
    let client = network.client("a").with_timeout(Duration::from_millis(300));
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("a", ("a", "abc", NEVER)), ("b", ("b", "abc", 0)), ("c", ("b", "abc", 0))]);
    assert!(client.with_timeout(Duration::from_millis(200)).leader().await.is_err());
    assert_eq!(found(&client).await, ("b".into(), 0));
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_a_silent_leader_is_found_as_soon_as_it_is_elected() {
    for (named, has_met_leader, election_ms) in [("abc", false, 410), ("a", true, 710)] {
        let network = Network::of(&["a", "b", "c"].map(|address| (address, ("a", "abc1", 0))));
        let client = network.client(named);
        if has_met_leader {
            assert_eq!(found(&client).await.0, "a");
        }
        let silent = ("a", ("a", "abc1", NEVER));
        network.set(&[silent, ("b", ("a", "abc1", 0)), ("c", ("", "abc1", 0))]);
        let electing = async {
            sleep(Duration::from_millis(election_ms)).await;
            network.set(&[silent, ("b", ("c", "abc1", 0)), ("c", ("c", "abc1", 0))]);
        };
        let ((leader, took_ms), ()) = tokio::join!(found(&client), electing);
        let latest = Duration::from_millis(election_ms) + ASK_AGAIN_PERIOD;
        assert!(leader == "c" && took_ms <= latest.as_millis(), "{named}: {leader} after {took_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_given_up_only_while_another_one_answers() {
    let network = Network::of(&[("b", ("b", "abc", 0)), ("c", ("b", "abc", NEVER))]);
    let locator = LeaderLocator::new(network.dialer(), None, Vec::new(), None);
    for (other, answer_ms, is_awaited) in
        [("b", 390, true), ("b", 410, false), ("c", 900, true), ("x", 900, true)]
    {
        let answer = unless_outrun(&locator, Some(other), sleep(Duration::from_millis(answer_ms))).await;
        assert_eq!(answer.is_some(), is_awaited, "{other}, {answer_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_living_leader_leads_to_the_others() {
    for leader in ["", "a"] {
        let network = Network::of(&[("b", (leader, "abc", 0)), ("c", ("c", "abc", 0))]);
        assert_eq!(found(&network.client("b")).await, ("c".into(), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_learns_new_servers() {
    let network = Network::of(&[("a", ("a", "a", 0))]);
    let client = network.client("a");
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("a", ("a", "abc", 0))]);
    sleep(Duration::from_secs(31)).await;
    network.set(&[("b", ("b", "abc", 0)), ("c", ("b", "abc", 0))]);
    assert_eq!(found(&client).await.0, "b");
}

/// Returns a client that has met the cluster 1, which `a` leads.
async fn client_of_first_cluster(named: &str) -> (Network, Client) {
    let network = Network::of(&["a", "b", "c"].map(|address| (address, ("a", "abc1", 0))));
    let client = network.client(named);
    assert_eq!(found(&client).await.0, "a");
    (network, client)
}

#[tokio::test(start_paused = true)]
async fn another_cluster_with_the_same_list_is_refused_at_once() {
    let (network, client) = client_of_first_cluster("a").await;
    network.set(&["a", "b", "c"].map(|address| (address, ("a", "abc2", 0))));
    let begun = Instant::now();
    let error = client.leader().await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::OtherCluster(_))), "{error}");
    assert!(error.to_string().contains(&format!("the id {:032} instead of {:032}", 2, 1)), "{error}");
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(found(&network.client("a")).await.0, "a", "a new client takes it");
}

#[tokio::test(start_paused = true)]
async fn the_own_cluster_is_awaited_and_found_among_strangers() {
    let (network, client) = client_of_first_cluster("abc").await;
    network.set(&[("a", ("a", "ab2", 0)), ("b", ("a", "ab2", 0))]);
    let error = client.leader().await.unwrap_err();
    assert!(matches!(&error, Error::NotCommitted(Cause::NoLeader(text)) if text.contains("another cluster")));
    for strangers in ["ab2", "ab"] {
        let (network, client) = client_of_first_cluster("abc").await;
        network.set(&[("a", ("b", strangers, 20)), ("b", ("b", strangers, 20)), ("c", ("c", "c1", 10))]);
        assert_eq!(found(&client).await.0, "c", "{strangers}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovered_cluster_is_followed_and_those_that_it_has_left_out_are_not() {
    let (network, client) = client_of_first_cluster("abc").await;
    network.set(&[("a", ("a", "a21", 0))]);
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("b", ("b", "abc1", 0)), ("c", ("b", "abc1", 0))]);
    assert!(client.leader().await.unwrap_err().to_string().contains("b belongs to another cluster"));
}

#[tokio::test(start_paused = true)]
async fn the_id_outlasts_a_time_under_c_dqlite() {
    let (network, client) = client_of_first_cluster("a").await;
    network.set(&[("a", ("a", "abc", 0))]);
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("a", ("a", "abc2", 0))]);
    assert!(client.leader().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn ids_tell_clusters_apart_whose_lists_are_equal() {
    let network = Network::of(&[("a", ("a", "abc2", 0)), ("b", ("", "abc1", 0)), ("c", ("", "abc1", 0))]);
    assert!(network.client("abc").leader().await.unwrap_err().to_string().contains("two clusters"));
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_is_another_one_before_it_has_its_id() {
    let network = Network::of(&[("a", ("a", "a1", 0))]);
    let client = network.client("a");
    assert_eq!(found(&client).await.0, "a");
    network.set(&[("a", ("a", "a0", 0))]);
    assert!(matches!(client.leader().await, Err(Error::NotCommitted(Cause::OtherCluster(_)))));
    assert_eq!(found(&network.client("a")).await.0, "a");
}

#[tokio::test(start_paused = true)]
async fn a_recovered_cluster_is_found_although_those_that_it_has_left_out_answer_first() {
    let (network, idle) = client_of_first_cluster("a").await;
    network.set(&[("a", ("a", "abc1", 0)), ("b", ("a", "abc1", 0)), ("c", ("c", "c21", 10))]);
    sleep(Duration::from_secs(3)).await;
    for client in [idle, network.client("abc"), network.client("a")] {
        assert_eq!(found(&client).await.0, "c");
    }
    network.set(&[("a", ("a", "abc1", 0)), ("b", ("a", "abc1", 0)), ("c", ("", "", NEVER))]);
    assert_eq!(found(&network.client("abc")).await, ("a".into(), MEMBER_MAX_WAIT.as_millis()));
}

#[tokio::test(start_paused = true)]
async fn an_address_in_a_list_leads_to_no_other_cluster() {
    let network = Network::of(&[("a", ("", "abc1", 20)), ("b", ("y", "by2", 0)), ("y", ("y", "by2", 0))]);
    for named in ["a", "abc"] {
        let text = network.client(named).leader().await.unwrap_err().to_string();
        assert!([1, 2].iter().all(|id| text.contains(&format!("(id {id:032})"))), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_read_only_from_the_cluster_that_the_servers_decide_for() {
    let cases: [(State, State, u128, &str); 8] = [
        (("", "abc1", 0), ("", "abc1", 0), 0, "ab"),
        (("", "abc", 0), ("", "abc1", 0), 0, "ab"),
        // A stranger with an id, a new one, one without ids, and one that is faster.
        (("a", "a2", 0), ("", "abc1", 0), 0, "b"),
        (("a", "a0", 0), ("", "abc1", 0), 0, "b"),
        (("a", "a", 0), ("", "abc1", 0), 1, "b"),
        (("a", "a2", 0), ("", "abc1", 100), 0, "b"),
        // A server that a recovery has left out, and a tie.
        (("", "abc1", 0), ("", "bc21", 0), 0, "b"),
        (("", "ax1", 0), ("", "by2", 0), 0, ""),
    ];
    for (a, b, known, expected) in cases {
        let dialer = Network::of(&[("a", a), ("b", b)]).dialer();
        let locator =
            LeaderLocator::new(dialer, None, ["a", "b", "c"].map(String::from).into(), ClusterId::new(known));
        let mut admitted = String::new();
        for address in ["a", "b"] {
            let listing = listing_of(&mut locator.dial(address).await.unwrap()).await.unwrap();
            let census = locator.admit(address, &listing, Instant::now() + ANSWER_TIMEOUT);
            if !listing.needs_cluster_check(locator.cluster(), &[]) || census.await.is_ok() {
                admitted += address;
            }
        }
        assert_eq!(admitted, expected, "{a:?} {b:?}");
    }
}
