//! Rights of page clients under TLS.

use super::*;
use crate::support::TestNode;
use dqlite::internals::pages::{Options, Session};
use dqlite::tooling::page_copy::{CommitError, PageCopy};
use dqlite::{Access, Dialer, Error};
use std::path::Path;

#[test]
fn reading_pages_needs_the_right_read_only_and_writing_them_admin() {
    let tls = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/node/tls");
    let own = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let certificate = own.path().join("client.crt");
    let key = tls.join("client.key");
    std::fs::write(
        &certificate,
        [include_str!("../tls/client.crt"), include_str!("../tls/cluster.crt")].concat(),
    )
    .unwrap();
    for access in Access::ALL {
        let directory = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(directory.path(), |node| {
            node.set_tls(&tls.join("cluster.crt"), &tls.join("cluster.key")).unwrap();
            node.set_tls_access("client", access).unwrap();
        });
        let address = node.address.to_string();
        let parameters =
            [("servers", &*address), ("cert", certificate.to_str().unwrap()), ("key", key.to_str().unwrap())];
        let mut reader = Session::open(&Options::parse(NAME, parameters).unwrap()).unwrap();
        assert_eq!(reader.begin_read().is_ok(), access >= Access::ReadOnly, "{access:?}");
        // This client sends LOCK and COMMIT without a look at its rights.
        runtime.block_on(async {
            let dialer = Dialer::tls_files(&certificate, &key).unwrap();
            let client = dqlite::Client::builder([address]).dialer(dialer).timeout(PATIENCE).build();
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
                    assert_eq!(refusal.code, 23)
                }
                committed => {
                    assert!(committed.is_ok() && access == Access::Admin, "{access:?} {committed:?}")
                }
            }
        });
    }
}
