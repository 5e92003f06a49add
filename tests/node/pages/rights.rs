//! Rights of page clients under TLS.

use super::*;
use dqlite::internals::pages::{Denial, PageSession, UriOptions};
use dqlite::tooling::page_copy::{CommitError, PageCopy};
use dqlite::{Access, Dialer, Error};
use dqlite_protocol::net::tls::Tls;
use rusqlite::ffi::SQLITE_AUTH;
use tokio::net::{TcpListener, TcpStream};

#[test]
fn reading_pages_needs_the_right_read_only_and_writing_them_admin() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let [certificate, key] = ["client-chain.crt", "client.key"].map(tls_file);
    for access in Access::ALL {
        let node = lone_node_with(|raw| encrypt(raw, access));
        let address = node.address.to_string();
        let parameters =
            [("servers", &*address), ("cert", certificate.to_str().unwrap()), ("key", key.to_str().unwrap())];
        let mut reader = PageSession::open(&UriOptions::parse(NAME, parameters).unwrap()).unwrap();
        let expected = if access >= Access::ReadOnly { Ok(()) } else { Err(Some(Denial::Read)) };
        assert_eq!(reader.begin_read().map(drop).map_err(|error| error.denial()), expected, "{access:?}");
        // This client sends LOCK and COMMIT without a look at its rights.
        runtime.block_on(async {
            let dialer = Dialer::tls_files(&certificate, &key).unwrap();
            let client = node.client().dialer(dialer).build();
            let mut writer = PageCopy::new(&client.database(NAME));
            let locked = writer.lock().await.unwrap();
            assert_eq!(locked.is_some(), access == Access::Admin, "{access:?}");
            let (base, first) =
                locked.map_or((Version::NONE, [0; PAGE_SIZE]), |(at, page)| (at.version, page));
            let read = |_, page: &mut [u8; PAGE_SIZE]| {
                *page = first;
                Ok(())
            };
            match writer.commit(base, 1, vec![1], read).await {
                Err(CommitError::Client(Error::Sql(refusal))) if access < Access::Admin => {
                    assert_eq!(refusal.code, SQLITE_AUTH)
                }
                committed => {
                    assert!(committed.is_ok() && access == Access::Admin, "{access:?} {committed:?}")
                }
            }
        });
    }
}

#[test]
fn a_client_that_has_lost_its_right_learns_that_its_commit_is_stored_and_stores_no_other() {
    let mut node = lone_node();
    let (stored, committed) = node.connect().write("CREATE TABLE t (n)").unwrap();
    let next = node.connect().transaction("INSERT INTO t VALUES (1)");
    node.stop();
    node.start_with(|raw| encrypt(raw, Access::ReadOnly));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let tls = Tls::load(&tls_file("client-chain.crt"), &tls_file("client.key")).unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut client = RawClient::connect(listener.local_addr().unwrap()).unwrap();
    let address = node.address;
    runtime.spawn(async move {
        let (mut plain, _) = listener.accept().await?;
        let mut encrypted = tls.connect(TcpStream::connect(address).await?, &address.to_string()).await?;
        tokio::io::copy_bidirectional(&mut plain, &mut encrypted).await
    });
    assert_eq!(wait_until("the log to be applied", || client.commit(&stored).ok()).index, committed.index);
    let refused = client.commit(&next).unwrap_err();
    assert_eq!(refused.code, failure::NOT_PERMITTED.code);
    assert!(refused.message.contains("it needs the right write-pages"), "{refused:?}");
}
