//! Session of a page client on a server, which does what the gateway does around a `PageConnection`.
//! It also checks that a lock holds, however late its client is, while connection and leadership last.

use crate::databases::link::Link;
use bytes::{Bytes, BytesMut};
use dqlite::internals::db::{PageConnection, PageLease, RequestFailure, Resources};
use dqlite::internals::wire::failure;
use dqlite::internals::wire::pages::{CommittedResponse, Operation, Version, VersionResponse, Wants};
use dqlite::internals::wire::result_code::{BUSY, BUSY_SNAPSHOT};
use std::sync::Arc;
use std::time::Duration;

/// Size of the response PAGES before its images.
const PAGES_HEAD_SIZE: usize = 16;

/// Request of a client.
pub type Asked = (Operation, Wants);

/// Response to a request.
#[derive(Debug)]
pub enum Answer {
    Current(VersionResponse),
    Pages(Bytes),
    Committed(CommittedResponse),
    Empty,
    Failed(u64),
}

struct Session {
    resources: Arc<Resources>,
    name: &'static str,
    pages: Option<PageConnection>,
    lease: Option<PageLease>,
    lock: Option<Lock>,
}

/// Write lock, as the client was told of it.
#[derive(Debug, Clone, Copy)]
struct Lock {
    version: Version,
    is_idle: bool,
    /// Number of the leadership.
    period: u64,
}

/// Serves a client until it closes the connection.
pub async fn serve(resources: Arc<Resources>, name: &'static str, mut link: Link<Answer, Asked>) {
    let mut period = resources.leadership.period();
    let mut session = Session { resources, name, pages: None, lease: None, lock: None };
    let mut owes_empty = false;
    loop {
        let lease = session.lease.as_ref();
        let asked = tokio::select! {
            biased;
            asked = link.receive() => match asked {
                None => return,
                asked => asked,
            },
            Some(()) = async { lease?.due().await; Some(()) }, if owes_empty => None,
            Some(()) = async { lease?.over().await; Some(()) } => {
                session.lease = None;
                None
            }
            Ok(()) = period.changed() => {
                session.pages = None;
                None
            }
        };
        if std::mem::take(&mut owes_empty) {
            link.send(Answer::Empty);
        }
        if let Some((operation, wants)) = asked {
            if let Some(lease) = session.lease.take() {
                lease.end_by(&operation, session.pages.as_mut());
            }
            link.send(session.checked_answer(operation, wants).await);
            owes_empty = session.lease.is_some();
        }
    }
}

impl Session {
    async fn checked_answer(&mut self, operation: Operation, wants: Wants) -> Answer {
        let period = self.resources.leadership.current_period();
        let answer = self.answer(operation.clone(), wants).await;
        let answer = answer.unwrap_or_else(|failure| Answer::Failed(failure.code));
        let lock = self.lock.filter(|lock| lock.period == self.resources.leadership.current_period());
        let relies_on_lock = lock.is_some_and(|lock| match &operation {
            Operation::Lock { held, .. } => *held == lock.version,
            Operation::Commit(commit) => !lock.is_idle && commit.base == lock.version,
            _ => false,
        });
        let is_refused = matches!(answer, Answer::Failed(BUSY | BUSY_SNAPSHOT));
        assert!(!(relies_on_lock && is_refused), "a page client has lost {lock:?} without a fault");
        self.lock = match (&operation, &answer) {
            (Operation::Lock { .. }, Answer::Current(current)) if !current.is_lock_refused => {
                Some(Lock { version: current.version, is_idle: false, period })
            }
            (_, Answer::Committed(committed)) if committed.has_firm_lock => {
                committed.version().map(|version| Lock { version, is_idle: true, period })
            }
            (Operation::Read { .. } | Operation::Version { .. }, _) => lock.filter(|lock| !lock.is_idle),
            _ => None,
        };
        answer
    }

    async fn answer(&mut self, operation: Operation, wants: Wants) -> Result<Answer, RequestFailure> {
        if operation == Operation::Unlock {
            self.pages.iter_mut().for_each(PageConnection::unlock_and_return_lease);
            return Ok(Answer::Empty);
        }
        self.pages.take_if(|pages| !pages.is_open(self.name.as_bytes()));
        if !self.resources.leadership.is_leading() && !matches!(operation, Operation::Read { .. }) {
            return Err(failure::NOT_LEADER.into());
        }
        let pages = match &mut self.pages {
            Some(pages) => pages,
            closed => closed.insert(PageConnection::open(&self.resources, &self.name.into())?),
        };
        let mut current = match operation {
            Operation::Version { held, .. } if wants.lease && !pages.holds_lane() => {
                let (current, lease) = pages.version_with_lease(held).await?;
                self.lease = lease;
                current
            }
            Operation::Version { held, .. } => pages.version(held).await?,
            Operation::Watch { held } => {
                let (current, lease) = pages.watch(held, wants).await?;
                self.lease = lease;
                current
            }
            Operation::Lock { held, wait_us } => {
                pages.lock(held, Duration::from_micros(wait_us), wants).await?
            }
            Operation::Read { version, first, count } => {
                let mut out = BytesMut::new();
                pages.read(version, first, count, &mut out).await?;
                return Ok(Answer::Pages(out.freeze().slice(PAGES_HEAD_SIZE..)));
            }
            Operation::Commit(commit) => {
                let (committed, lease) = pages.commit(commit).await?;
                self.lease = lease;
                return Ok(Answer::Committed(committed));
            }
            Operation::Part(_) => unreachable!("the commits of these clients are small"),
            Operation::Unlock => unreachable!("answered above"),
        };
        pages.add_images(&mut current, wants);
        pages.add_first_pages(&mut current, wants);
        Ok(Answer::Current(current))
    }
}
