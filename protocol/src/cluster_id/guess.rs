//! Guesses from two lists of servers whether they describe the same cluster.
//!
//! Clients and nodes normally recognise their cluster by its random [cluster id], so that a reused address
//! cannot lead them into another cluster. Servers of [C dqlite] (Canonical's original implementation) have no
//! such id. The only evidence is then each side's list of server ids and addresses, and the lists of one
//! cluster may differ because they are from different times.
//!
//! The general rule, [`lists_agree`], requires the lists to have enough in common that a coincidence is
//! unlikely: for example, two servers with the same id and the same address. The other functions are variants
//! for callers with less evidence, such as a client that knows only one server.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use crate::config::BOOTSTRAP_IDS;

/// Highest server id that an application may have assigned by counting (1, 2, 3 and so on). Higher ids are
/// hashes.
const COUNTED_ID_MAX: u64 = u32::MAX as u64;

/// A list of servers, each given by its id and its address.
pub trait IdAddressList<'a>: IntoIterator<Item = (u64, &'a str)> {}

impl<'a, T: IntoIterator<Item = (u64, &'a str)>> IdAddressList<'a> for T {}

/// Guesses whether two lists describe the same cluster, possibly at different times.
///
/// Unrelated clusters often have the same small server ids, or the same well-known id of the bootstrap node.
/// So the lists must share some other id, or else two servers with both id and address. One such server is
/// not enough, because its address may have passed to another cluster. The exception is when both lists have
/// just one server.
///
/// For example, `[(1, "a"), (2, "b"), (3, "c")]` agrees with `[(1, "a"), (2, "b"), (4, "d")]`, but not with
/// `[(1, "a"), (2, "x"), (3, "y")]`.
pub fn lists_agree<'a>(one: impl IdAddressList<'a>, other: impl IdAddressList<'a>) -> bool {
    let one = Vec::from_iter(one);
    let other = Vec::from_iter(other);
    let is_unique = |id: u64| id > COUNTED_ID_MAX && !BOOTSTRAP_IDS.contains(&id);
    let needed = one.len().max(other.len()).clamp(1, 2);
    one.iter().any(|(id, _)| is_unique(*id) && other.iter().any(|(theirs, _)| theirs == id))
        || one.iter().filter(|server| other.contains(server)).take(needed).count() == needed
}

/// Guesses whether a client that knows the servers `known` may read from a server whose list is `met`.
///
/// A client may know fewer than the two servers that [`lists_agree`] needs. So it is also enough if `met`
/// contains all servers that the client knows.
pub fn may_serve_reads<'a>(known: impl IdAddressList<'a>, met: impl IdAddressList<'a>) -> bool {
    let known = Vec::from_iter(known);
    let met = Vec::from_iter(met);
    known.iter().all(|server| met.contains(server)) || lists_agree(known, met)
}

/// Guesses whether a node whose list is `met` is the server `moved` of `cluster`, at a new address.
///
/// The address of that server is in question and so is no evidence. One other shared server must therefore be
/// enough. A node without a list is accepted.
pub fn is_moved_server<'a>(moved: u64, cluster: impl IdAddressList<'a>, met: impl IdAddressList<'a>) -> bool {
    let others: Vec<_> = cluster.into_iter().filter(|(id, _)| *id != moved).collect();
    let met = Vec::from_iter(met);
    let shares_another = others.is_empty() || others.iter().any(|server| met.contains(server));
    met.is_empty() || shares_another && met.iter().any(|(id, _)| *id == moved)
}

/// Guesses whether the node at a server's former address is the original of that server, in the case that
/// both lists have a single server.
///
/// A list with one server keeps its first address, however often the address of the server changes. So only
/// the ids are compared.
pub fn are_same_sole_server<'a>(one: impl IdAddressList<'a>, other: impl IdAddressList<'a>) -> bool {
    matches!((&Vec::from_iter(one)[..], &Vec::from_iter(other)[..]), ([one], [other]) if one.0 == other.0)
}

/// Returns whether two lists share an address, or a server id other than the well-known ids of bootstrap
/// nodes.
///
/// This lenient rule is for the data directories that an operator has named for one recovery. Their lists may
/// be of any age, and a wrong refusal would leave the operator with no way to recover.
pub fn lists_overlap<'a>(one: impl IdAddressList<'a>, other: impl IdAddressList<'a>) -> bool {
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
