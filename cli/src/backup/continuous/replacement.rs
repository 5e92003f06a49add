//! Decides whether a new base backup can replace files of a continuous backup that cannot be read.
//!
//! If the storage refuses a file that the newest state needs, for example because a bucket has archived the
//! file, the backup takes a new base backup. But a policy or a lifecycle rule may make each new file
//! unreadable too. The backup would then download the database again at every start and at every merge, and
//! would look healthy each time.
//!
//! So the backup fails instead if it has already taken [`ATTEMPTS_MAX`] base backups within `--copy-every`,
//! and the files of the previous one are refused as well. The names of the files show this, so the limit also
//! holds for a process that is restarted again and again.

use super::context::Context;
use crate::backup::archive::{BackupContents, RestoreTarget, Unreadable};
use crate::backup::time::now_ms;
use crate::error::followed_by;

const ATTEMPTS_MAX: usize = 3;

/// Takes the reason why the newest state cannot be read. Returns it as [`Unreadable::Failed`] if another base
/// backup would not help, and otherwise unchanged.
pub fn unless_futile(context: &Context, contents: &BackupContents, unreadable: Unreadable) -> Unreadable {
    if !unreadable.is_refused() || !has_tried_enough(context, contents) {
        return unreadable;
    }
    let advice = "New base backups have not helped, because the storage refuses their files too. Check its \
        permissions and lifecycle rules";
    Unreadable::Failed(followed_by(unreadable, advice))
}

fn has_tried_enough(context: &Context, contents: &BackupContents) -> bool {
    let since_ms = now_ms().saturating_sub(context.settings.copy_every_ms());
    let recent = contents.base_backups.iter().filter(|copy| copy.time_ms >= since_ms).count();
    let [.., previous, newest] = contents.base_backups[..] else { return false };
    let plan = contents.follow(previous, RestoreTarget::Index(newest.index()));
    recent >= ATTEMPTS_MAX && context.archive.read_state(contents, &plan).is_err_and(|why| why.is_refused())
}
