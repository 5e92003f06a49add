//! Guesses by lists of servers whether two parties belong to one cluster, for when the ids do not tell.
//!
//! The rule is [`lists_agree`]. Each of the others says why its case must differ.

use crate::config::BOOTSTRAP_IDS;

/// Highest server id that a program may have chosen by counting. Higher ones are hashes.
const COUNTED_ID_MAX: u64 = u32::MAX as u64;

/// List of the ids and addresses of servers.
pub trait ServerList<'a>: IntoIterator<Item = (u64, &'a str)> {}

impl<'a, T: IntoIterator<Item = (u64, &'a str)>> ServerList<'a> for T {}

/// Guesses whether two lists are those of one cluster, perhaps at different times. Many clusters have the
/// same counted ids or a bootstrap id. So the lists must share another id, or two servers with their
/// addresses: one may have been left to another cluster.
pub fn lists_agree<'a>(one: impl ServerList<'a>, other: impl ServerList<'a>) -> bool {
    let one = Vec::from_iter(one);
    let other = Vec::from_iter(other);
    let is_unique = |id: u64| id > COUNTED_ID_MAX && !BOOTSTRAP_IDS.contains(&id);
    let needed = one.len().max(other.len()).clamp(1, 2);
    one.iter().any(|(id, _)| is_unique(*id) && other.iter().any(|(theirs, _)| theirs == id))
        || one.iter().filter(|server| other.contains(server)).take(needed).count() == needed
}

/// Guesses whether a client that has `known` these servers may read the replica of a server with the list
/// `met`. A client may know fewer than the two servers that [`lists_agree`] needs, and then takes a census.
pub fn may_serve_reads<'a>(known: impl ServerList<'a>, met: impl ServerList<'a>) -> bool {
    let known = Vec::from_iter(known);
    let met = Vec::from_iter(met);
    known.iter().all(|server| met.contains(server)) || lists_agree(known, met)
}

/// Guesses whether a node with the list `met` is the server `moved` of `cluster`. The address of that server
/// is in question and counts for nothing, so one further server must do. A node without a list is believed.
pub fn is_moved_server<'a>(moved: u64, cluster: impl ServerList<'a>, met: impl ServerList<'a>) -> bool {
    let others: Vec<_> = cluster.into_iter().filter(|(id, _)| *id != moved).collect();
    let met = Vec::from_iter(met);
    let shares_another = others.is_empty() || others.iter().any(|server| met.contains(server));
    met.is_empty() || shares_another && met.iter().any(|(id, _)| *id == moved)
}

/// Guesses whether the node at the former address of a server is its original, if both are alone. Such a list
/// keeps its first address however often the server moves, so only the id counts.
pub fn are_same_sole_server<'a>(one: impl ServerList<'a>, other: impl ServerList<'a>) -> bool {
    matches!((&Vec::from_iter(one)[..], &Vec::from_iter(other)[..]), ([one], [other]) if one.0 == other.0)
}

/// Whether two lists share an address, or an id that is no bootstrap id. This is for directories that an
/// operator has named for one recovery. Their lists may be of any age, and a wrong refusal leaves no way out.
pub fn lists_overlap<'a>(one: impl ServerList<'a>, other: impl ServerList<'a>) -> bool {
    let other = Vec::from_iter(other);
    one.into_iter().any(|(id, address)| {
        other.iter().any(|theirs| theirs.1 == address || theirs.0 == id && !BOOTSTRAP_IDS.contains(&id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

    #[test]
    fn lists_agree_by_a_random_id_or_by_two_servers() {
        let agree = |one: &[(u64, &str)], other: &[(u64, &str)]| lists_agree(one.to_vec(), other.to_vec());
        let counted = [(1, "a"), (2, "b"), (3, "c")];
        assert!(agree(&counted, &[(1, "a"), (2, "b"), (4, "d")]));
        assert!(!agree(&counted, &[(1, "x"), (2, "b"), (3, "z")]));
        assert!(!agree(&counted, &[(1, "a")]));
        assert!(agree(&[(1, "a")], &[(1, "a")]));
        assert!(agree(&[(1 << 40, "a"), (2, "b")], &[(1 << 40, "x")]));
        assert!(!agree(&[(BOOTSTRAP_IDS[1], "a")], &[(BOOTSTRAP_IDS[1], "x")]));
        assert!(!agree(&[], &[]));
    }

    #[test]
    fn a_client_that_knows_little_reads_from_a_cluster_that_has_all_of_it() {
        assert!(may_serve_reads([], THREE));
        assert!(may_serve_reads([(1, "a")], THREE));
        assert!(may_serve_reads(THREE, [(1, "a"), (2, "b")]));
        assert!(!may_serve_reads([(1, "x")], THREE));
        assert!(!may_serve_reads(THREE, [(1, "x"), (2, "b"), (3, "z")]));
    }

    #[test]
    fn a_moved_server_needs_one_other_in_common() {
        assert!(is_moved_server(2, THREE, [(1, "a"), (2, "x")]));
        assert!(is_moved_server(2, THREE, []));
        assert!(is_moved_server(1, [(1, "a")], [(1, "x")]));
        assert!(!is_moved_server(2, THREE, [(1, "x"), (2, "b")]));
        assert!(!is_moved_server(2, THREE, [(1, "a"), (3, "c")]));
    }

    #[test]
    fn a_sole_server_is_known_by_its_id() {
        assert!(are_same_sole_server([(1, "a")], [(1, "x")]));
        assert!(!are_same_sole_server([(1, "a")], [(2, "a")]));
        assert!(!are_same_sole_server([(1, "a")], THREE));
    }

    #[test]
    fn lists_overlap_by_any_address_or_id_but_a_bootstrap_id() {
        assert!(lists_overlap(THREE, [(9, "a")]));
        assert!(lists_overlap(THREE, [(2, "x")]));
        assert!(!lists_overlap([(BOOTSTRAP_IDS[1], "a")], [(BOOTSTRAP_IDS[1], "x")]));
    }
}
