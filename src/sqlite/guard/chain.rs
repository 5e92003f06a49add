//! Chains of definitions that use each other: views, common table expressions and generated columns. SQLite
//! resolves a chain recursively, so it needs the stack of all its links.

use std::collections::HashMap;

/// Definition with a name, which others can use.
#[derive(Debug, Default)]
pub(super) struct ChainLink {
    /// Hash of the name.
    pub(super) name: u64,
    /// Stack in bytes that the definition needs without those that it uses.
    pub(super) stack: usize,
    /// Hashes of all names in the definition, whatever they name.
    pub(super) uses: Vec<u64>,
    /// Whether `uses` is incomplete, because there are too many names.
    pub(super) may_use_all: bool,
}

/// Returns the stack in bytes that the deepest chain needs at most. A result up to `enough` may be far too
/// high, which saves the search for nearly all statements and schemas.
pub(super) fn deepest<'a>(links: impl Iterator<Item = &'a ChainLink> + Clone, enough: usize) -> usize {
    let sum = links.clone().fold(0, |sum: usize, link| sum.saturating_add(link.stack));
    if sum <= enough || links.clone().any(|link| link.may_use_all) {
        return sum;
    }
    // Definitions with the same name become one node, because a chain may contain all of them.
    let mut numbers = HashMap::new();
    for link in links.clone() {
        let next = numbers.len();
        numbers.entry(link.name).or_insert(next);
    }
    let mut nodes: Vec<Node> = std::iter::repeat_with(Node::default).take(numbers.len()).collect();
    for link in links {
        let node = &mut nodes[numbers[&link.name]];
        node.stack = node.stack.saturating_add(link.stack);
        node.unseen.extend(link.uses.iter().filter_map(|name| numbers.get(name)));
    }
    (0..nodes.len()).map(|start| depth(&mut nodes, start)).max().unwrap_or(0)
}

#[derive(Debug, Default)]
struct Node {
    stack: usize,
    /// Nodes that this one uses and that the search has not looked at yet.
    unseen: Vec<usize>,
    /// Position among the open nodes of the search, from the first visit on.
    position: Option<usize>,
    /// Lowest position of an open node that this one leads to.
    lowest: usize,
    /// Greatest depth of the closed nodes that this one uses.
    below: usize,
    /// Stack of the deepest chain that begins here. The node is closed when it is known.
    depth: Option<usize>,
}

/// Returns the depth of a node. Names can form circles, also in valid SQL, if a column has the name of a
/// view. A chain contains each definition at most once, so the nodes that lead to each other count with their
/// sum. They are found by Tarjan's algorithm, without recursion.
fn depth(nodes: &mut [Node], start: usize) -> usize {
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
            None if nodes[current].lowest < position => drop(path.pop()),
            None => {
                let circle = open.split_off(position);
                let below = circle.iter().map(|member| nodes[*member].below).max().unwrap_or(0);
                let depth = circle.iter().fold(below, |sum, member| sum.saturating_add(nodes[*member].stack));
                circle.iter().for_each(|member| nodes[*member].depth = Some(depth));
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
