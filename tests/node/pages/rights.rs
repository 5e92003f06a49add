//! Rights of page clients under TLS.

use super::*;
use dqlite::internals::pages::{Options, Session};
use dqlite::tooling::page_copy::{CommitError, PageCopy};
use dqlite::{Access, Dialer, Error};

#[test]
fn reading_pages_needs_the_right_read_only_and_writing_them_admin() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let [certificate, key] = ["client-chain.crt", "client.key"].map(tls_file);
    for access in Access::ALL {
        let node = lone_node_with(|raw| encrypt(raw, access));
        let address = node.address.to_string();
        let parameters =
            [("servers", &*address), ("cert", certificate.to_str().unwrap()), ("key", key.to_str().unwrap())];
        let mut reader = Session::open(&Options::parse(NAME, parameters).unwrap()).unwrap();
        assert_eq!(reader.begin_read().is_ok(), access >= Access::ReadOnly, "{access:?}");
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
                    assert_eq!(refusal.code, 23)
                }
                committed => {
                    assert!(committed.is_ok() && access == Access::Admin, "{access:?} {committed:?}")
                }
            }
        });
    }
}
