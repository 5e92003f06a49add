//! Finds the deepest chain of SQL definitions that use each other, in order to bound SQLite's stack use.
//!
//! A *definition* is a view, a common table expression or a generated column. If view `a` selects from view
//! `b`, and `b` from `c`, SQLite resolves all three recursively, and needs the stack for all three at once.
//! SQLite has no limit for the length of such a chain, so a client could overflow the stack and crash the
//! server.
//!
//! The callers estimate the stack that each definition needs by itself, and list the names that it mentions.
//! This module treats that as a weighted graph, and returns the weight of the heaviest path. For example, if
//! `a`, `b` and `c` need 2, 3 and 1 KiB, and an unrelated view `d` needs 4 KiB, the deepest chain needs 6
//! KiB.
//!
//! Every mention of a definition's name counts as a use, even if it really refers to a column with the same
//! name. So the result can be too high, but never too low.

use std::collections::HashMap;

/// A named definition that other definitions can use: one vertex of the graph.
#[derive(Debug, Default)]
pub(super) struct ChainLink {
    /// The hash of the definition's name.
    pub(super) name: u64,
    /// The stack that the definition needs by itself, without the definitions that it uses, in bytes.
    pub(super) stack: usize,
    /// The hashes of all names that occur in the definition, whatever they refer to.
    pub(super) uses: Vec<u64>,
    /// Whether `uses` is incomplete because there were too many names. The definition may then use any other
    /// definition.
    pub(super) may_use_all: bool,
}

/// Returns an upper bound for the stack that the deepest chain needs, in bytes.
///
/// If the sum over all definitions is at most `enough`, that sum is returned without a search. It may be far
/// too high, but the shortcut applies to nearly all statements and schemas.
pub(super) fn deepest<'a>(links: impl Iterator<Item = &'a ChainLink> + Clone, enough: usize) -> usize {
    let sum = links.clone().fold(0, |sum: usize, link| sum.saturating_add(link.stack));
    if sum <= enough || links.clone().any(|link| link.may_use_all) {
        return sum;
    }
    // Definitions with the same name become one node with the sum of their stacks, because a chain may
    // contain all of them.
    let mut numbers = HashMap::new();
    for link in links.clone() {
        let next = numbers.len();
        numbers.entry(link.name).or_insert(next);
    }
    let mut nodes: Vec<ChainNode> = std::iter::repeat_with(ChainNode::default).take(numbers.len()).collect();
    for link in links {
        let node = &mut nodes[numbers[&link.name]];
        node.stack = node.stack.saturating_add(link.stack);
        node.unseen.extend(link.uses.iter().filter_map(|name| numbers.get(name)));
    }
    (0..nodes.len()).map(|start| depth(&mut nodes, start)).max().unwrap_or(0)
}

#[derive(Debug, Default)]
struct ChainNode {
    stack: usize,
    /// The nodes that this node uses, and that the search has not examined yet.
    unseen: Vec<usize>,
    /// The node's position on the search's stack of open nodes. `None` before the first visit.
    position: Option<usize>,
    /// The lowest position of an open node that is reachable from this node (Tarjan's lowlink).
    lowest: usize,
    /// The greatest depth of the closed nodes that this node uses.
    below: usize,
    /// The stack that the deepest chain from this node needs. The node is *closed* once this is known.
    depth: Option<usize>,
}

/// Returns the stack that the deepest chain from the node `start` needs.
///
/// The graph can have cycles even for valid SQL, for example if a column has the same name as a view. A real
/// chain contains each definition at most once, so a strongly connected component counts with the sum of its
/// nodes. The components are found with Tarjan's algorithm, implemented without recursion.
fn depth(nodes: &mut [ChainNode], start: usize) -> usize {
    let mut path = vec![start];
    let mut open = Vec::new();
    while let Some(&current) = path.last() {
        if nodes[current].depth.is_some() {
            path.pop();
            continue;
        }
        let position = *nodes[current].position.get_or_insert(open.len());
        if position == open.len() {
            nodes[current].lowest = position;
            open.push(current);
        }
        match nodes[current].unseen.last().copied() {
            Some(used) if nodes[used].position.is_none() => path.push(used),
            Some(used) => {
                let depth = nodes[used].depth;
                let lowest = nodes[used].lowest;
                let node = &mut nodes[current];
                node.unseen.pop();
                match depth {
                    Some(depth) => node.below = node.below.max(depth),
                    None => node.lowest = node.lowest.min(lowest),
                }
            }
            None if nodes[current].lowest < position => {
                path.pop();
            }
            None => {
                let circle = open.split_off(position);
                let below = circle.iter().map(|member| nodes[*member].below).max().unwrap_or(0);
                let depth = circle.iter().fold(below, |sum, member| sum.saturating_add(nodes[*member].stack));
                for member in circle {
                    nodes[member].depth = Some(depth);
                }
            }
        }
    }
    nodes[start].depth.unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(links: &[(u64, usize, &[u64])]) -> usize {
        let link = |&(name, stack, uses): &(u64, usize, &[u64])| ChainLink {
            name,
            stack,
            uses: uses.to_vec(),
            may_use_all: false,
        };
        deepest(links.iter().map(link).collect::<Vec<_>>().iter(), 0)
    }

    #[test]
    fn the_deepest_chain_counts_and_not_the_sum_of_all() {
        assert_eq!(of(&[]), 0);
        assert_eq!(of(&[(1, 5, &[9]), (2, 7, &[9])]), 7);
        assert_eq!(of(&[(1, 1, &[2, 3]), (2, 10, &[4]), (3, 100, &[4]), (4, 1000, &[4])]), 1101);
        assert_eq!(of(&[(4, 1000, &[]), (3, 100, &[4]), (2, 10, &[4]), (1, 1, &[3, 2])]), 1101);
    }

    #[test]
    fn a_circle_and_definitions_with_one_name_count_with_their_sum() {
        let circle: [(u64, usize, &[u64]); 6] =
            [(1, 1, &[2]), (2, 2, &[3, 5]), (3, 4, &[4]), (4, 8, &[2]), (5, 16, &[]), (6, 1, &[3])];
        assert_eq!(of(&circle), 31);
        assert_eq!(of(&[(1, 1, &[]), (1, 2, &[2]), (2, 4, &[]), (3, 6, &[])]), 7);
    }
}
