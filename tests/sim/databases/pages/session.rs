//! Session of a page client on a server, which does what the gateway does around a `PageConnection`.

use crate::databases::link::Link;
use bytes::{Bytes, BytesMut};
use dqlite::internals::db::{Failure, PageConnection, ReadLease, Resources};
use dqlite::internals::wire::failure;
use dqlite::internals::wire::pages::{Committed, Current, Operation};
use std::sync::Arc;
use std::time::Duration;

/// Size of the response PAGES before its images.
const PAGES_HEAD_SIZE: usize = 16;

/// Response to a request.
#[derive(Debug)]
pub enum Answer {
    Current(Current),
    Pages(Bytes),
    Committed(Committed),
    Empty,
    Failed(u64),
}

struct Session {
    resources: Arc<Resources>,
    name: &'static str,
    pages: Option<PageConnection>,
    lease: Option<ReadLease>,
}

/// Serves a client until it closes the connection.
pub async fn serve(resources: Arc<Resources>, name: &'static str, mut link: Link<Answer, Operation>) {
    let mut period = resources.leadership.period();
    let mut session = Session { resources, name, pages: None, lease: None };
    let mut owes_empty = false;
    loop {
        let due = async {
            if !owes_empty {
                return None;
            }
            session.lease.as_ref()?.due().await;
            Some(())
        };
        let operation = tokio::select! {
            biased;
            operation = link.receive() => match operation {
                None => return,
                operation => operation,
            },
            Some(()) = due => None,
            Ok(()) = period.changed() => {
                session.pages = None;
                None
            }
        };
        if std::mem::take(&mut owes_empty) {
            link.send(Answer::Empty);
        }
        if let Some(operation) = operation {
            session.lease.take().into_iter().for_each(ReadLease::give_back);
            link.send(session.answer(operation).await.unwrap_or_else(|failure| Answer::Failed(failure.code)));
            owes_empty = session.lease.is_some();
        }
    }
}

impl Session {
    async fn answer(&mut self, operation: Operation) -> Result<Answer, Failure> {
        if operation == Operation::Unlock {
            self.pages.iter_mut().for_each(PageConnection::unlock);
            return Ok(Answer::Empty);
        }
        self.pages.take_if(|pages| !pages.is_open(self.name.as_bytes()));
        if !self.resources.leadership.is_leading() {
            return Err(failure::NOT_LEADER.into());
        }
        let pages = match &mut self.pages {
            Some(pages) => pages,
            closed => closed.insert(PageConnection::open(&self.resources, &self.name.into())?),
        };
        Ok(match operation {
            Operation::Version { held, .. } => Answer::Current(pages.version(held).await?),
            Operation::Watch { held } => {
                let (current, lease) = pages.watch(held).await?;
                self.lease = lease;
                Answer::Current(current)
            }
            Operation::Lock { held, wait_us } => {
                Answer::Current(pages.lock(held, Duration::from_micros(wait_us)).await?)
            }
            Operation::Read { version, first, count } => {
                let mut out = BytesMut::new();
                pages.read(version, first, count, &mut out).await?;
                Answer::Pages(out.freeze().slice(PAGES_HEAD_SIZE..))
            }
            Operation::Commit(commit) => Answer::Committed(pages.commit(commit).await?),
            Operation::Unlock => unreachable!("answered above"),
        })
    }
}
