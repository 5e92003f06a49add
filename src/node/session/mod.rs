//! Serves the clients that connect to a node.
//!
//! Each client connection is served by one async task, called a *session*, which reads the client's requests
//! one at a time, executes them, and sends the responses.
//!
//! * [`gateway`] has the session's main loop, and the handlers of all requests.
//! * [`socket`] reads requests and writes responses, and limits the time and memory that a slow client can
//!   take.
//! * [`busy_polling`] decides whether a session spins or sleeps while it waits for the next request.
//! * [`log_reader`] fetches committed Raft entries for sessions, for example for a continuous backup.

pub mod busy_polling;
pub mod gateway;
pub mod log_reader;
pub mod socket;
