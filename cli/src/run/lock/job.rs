//! Implements `dqlite run --if-holder`, which runs a periodic job only on the machine that holds a lock.
//!
//! A job such as the sending of reminders belongs to an application, and must run once, although cron starts
//! it on each machine. The job cannot take the lock, because the application has it. So the command reads the
//! holder's fencing token from the cluster, and looks whether the holder runs on this machine. If so, the job
//! gets that token, and the leader refuses its writes as soon as the lock has moved.
//!
//! Host names need not be unique. The holder is instead recognised by its socket for the reports of the
//! application, whose address contains the token.

use std::os::unix::net::UnixDatagram;

use dqlite::Client;
use dqlite::tooling::link_files::LinkReport;
use dqlite::tooling::lock_database::lock_database_of;

use crate::cluster::locks::{Instance, rows_of};
use crate::database::list::shown;

/// Returns the token of the holder if the job may run here, and otherwise the reason why it is skipped.
pub async fn local_holder(client: &Client, database: &str) -> Result<Result<i64, String>, dqlite::Error> {
    let lock = client.database(&lock_database_of(database));
    let name = shown(database);
    let Some(holder) = rows_of(&lock, "SELECT token, host, pid, program FROM holder").await?.pop() else {
        return Ok(Err(format!("nobody holds the lock of {name}")));
    };
    let token = holder.get("token")?;
    let connect = || UnixDatagram::unbound()?.connect_addr(&LinkReport::address(token)?);
    if connect().is_err() {
        return Ok(Err(format!("the lock of {name} is held elsewhere, by {}", holder.to::<Instance>()?)));
    }
    // The database may be in the middle of a migration.
    let started = format!("SELECT 1 FROM application WHERE token = {token} AND started");
    if rows_of(&lock, &started).await?.is_empty() {
        return Ok(Err(format!(
            "the holder of the lock of {name} has not reported the start of its program"
        )));
    }
    Ok(Ok(token))
}
