//! Asks the voters whether their disks have room for a large transaction, before the leader replicates it.
//!
//! The leader knows only its own free disk space. If it appended a large transaction that no quorum can
//! store, these entries could never be committed, and would block all later writes. They would also fill the
//! followers' disks for good, because a follower frees log space only by replacing committed entries with a
//! snapshot. So the leader first asks each voter how many pages it can take, and refuses the transaction if
//! too few voters have room.
//!
//! The check is advisory. The transaction is refused only if at least one voter has reported a lack of space,
//! and never merely because voters do not reply within a second.

use super::probe::Probe;
use crate::node::shared::NodeHandles;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Time for which the leader waits for the replies.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a transaction of `pages` pages may be replicated. Returns false only if some voter reports too
/// little room, and no quorum is known to have enough. The leader counts itself as having room.
pub async fn quorum_has_room(shared: NodeHandles, pages: u64) -> bool {
    let configuration = shared.membership.configuration();
    let own = shared.membership.own_id();
    let mut questions = JoinSet::new();
    for voter in configuration.voters().filter(|voter| voter.id != own) {
        let connect = shared.connect.clone();
        let address = voter.address.clone();
        questions.spawn(async move { Probe::open(&connect, &address).await.ok()?.room_pages().await.ok()? });
    }
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut willing = usize::from(configuration.is_voter(own));
    let mut is_refused = false;
    while willing < configuration.quorum() {
        match timeout_at(deadline, questions.join_next()).await {
            Ok(Some(Ok(Some(room_pages)))) if room_pages >= pages => willing += 1,
            Ok(Some(Ok(Some(_)))) => is_refused = true,
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => return !is_refused,
        }
    }
    true
}
