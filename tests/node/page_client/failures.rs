//! Clusters that cannot serve a page client.

use dqlite::Access;
use dqlite::internals::pages::Denial;
use rusqlite::ffi::{
    SQLITE_BUSY_RECOVERY, SQLITE_CANTOPEN, SQLITE_IOERR_READ, SQLITE_IOERR_WRITE, SQLITE_READONLY,
};

use super::proxy::Old;
use super::*;

#[test]
fn a_leader_without_pages_is_named_at_once_and_later_waited_for() {
    for old in [Old::Servers, Old::Failure] {
        let served = Proxied::start();
        let mut earlier = served.session("lease=0&timeout=2");
        counter(&mut earlier);
        served.proxy.state().old = Some(old);
        assert_fails(served.session("").begin_read(), SQLITE_CANTOPEN, "runs C dqlite");
        assert_fails(earlier.begin_read(), SQLITE_BUSY_RECOVERY, "runs C dqlite");
        served.proxy.state().old = None;
        wait_until("the upgrade to be noticed", || earlier.begin_read().is_ok());
    }
}

#[test]
fn without_a_leader_each_step_has_its_code_and_a_busy_handler_does_not_multiply_the_wait() {
    let served = Proxied::start();
    let mut reader = served.session("lease=0&timeout=2");
    let mut writer = served.session("lease=0&timeout=2");
    reader.begin_read().unwrap();
    let written = begin_write(&mut writer);
    served.node.raw().stop().unwrap();
    assert_fails(page(&mut reader, 100), SQLITE_IOERR_READ, &served.proxy.address.to_string());
    reader.end();
    assert_fails(commit(&mut writer, written), SQLITE_IOERR_WRITE, "nothing was committed");
    let begin = Instant::now();
    for _ in 0..100 {
        assert_fails(reader.begin_read(), SQLITE_BUSY_RECOVERY, "no leader has answered within 2s");
        assert!(begin.elapsed() < max_wait());
    }
}

#[test]
fn a_silent_connection_to_a_leader_that_works_is_replaced() {
    let served = Proxied::start();
    served.proxy.state().swallows = true;
    assert_eq!(counter(&mut served.session("timeout=12")), 0);
}

#[test]
fn servers_of_two_clusters_and_reserved_names_are_refused_at_once() {
    let one = Proxied::start();
    let other = Proxied::start();
    assert_fails(
        session(&[one.proxy.address, other.proxy.address], "").begin_read(),
        SQLITE_CANTOPEN,
        "two clusters",
    );
    let options = UriOptions::parse("app-wal", [("servers", &*one.proxy.address.to_string())]).unwrap();
    assert_fails(PageSession::open(&options).unwrap().begin_read(), SQLITE_CANTOPEN, "reserved");
}

#[test]
fn a_certificate_decides_what_a_client_may_do() {
    let mut node = lone_node();
    node.open(NAME).exec(SCHEMA).unwrap();
    node.stop();
    node.start_with(|raw| encrypt(raw, Access::ReadWrite));
    let with = |certificate: &str, key: &str| {
        session(
            &[node.address],
            &format!("cert={}&key={}", tls_file(certificate).display(), tls_file(key).display()),
        )
    };
    let mut admin = with("cluster.crt", "cluster.key");
    let (size, last) = begin_write(&mut admin);
    let mut pages: Vec<_> = (1..size).map(|number| (number, page(&mut admin, number).unwrap())).collect();
    pages.push((size, last));
    admin.commit(size, &pages.iter().map(|(number, page)| (*number, page)).collect::<Vec<_>>()).unwrap();
    let mut client = with("client-chain.crt", "client.key");
    assert_eq!(counter(&mut client), 1);
    client.begin_read().unwrap();
    assert_fails(client.lock(), SQLITE_READONLY, "right admin");
    assert_eq!(client.lock().unwrap_err().denial(), Some(Denial::Write));
    assert_eq!([admin.may_write(), client.may_write()], [Ok(true), Ok(false)]);
    assert_eq!(with("next.crt", "next.key").may_write().unwrap_err().denial(), Some(Denial::Certificate));
    assert_fails(session(&[node.address], "").begin_read(), SQLITE_CANTOPEN, "cert= and key=");
    assert_fails(with("next.crt", "next.key").begin_read(), SQLITE_CANTOPEN, "certificate");
    let options =
        UriOptions::parse(NAME, [("servers", "@none"), ("cert", "/none.crt"), ("key", "/none.key")]);
    assert_fails(PageSession::open(&options.unwrap()).map(drop), SQLITE_CANTOPEN, "/none.crt");
}

#[test]
fn readers_of_any_age_without_a_leader_skip_a_server_of_another_cluster_at_one_of_their_addresses() {
    let mut cluster = Cluster::of(3);
    cluster.exec(SCHEMA);
    cluster.converge();
    let addresses = [0, 1, 2].map(|member| cluster[member].address);
    // A page client tries the addresses in this order.
    let mut order = [0, 1, 2];
    order.sort_by_key(|member| addresses[*member].to_string());
    let [replaced, survivor, _] = order;
    let observer = cluster[survivor].blocking(NAME).with_read_mode(dqlite::ReadMode::AnyAge);
    let settled = "SELECT cluster_id_state = 'settled' FROM dqlite_status";
    wait_until("the id", || observer.query_one::<bool>(settled, dqlite::params![]).unwrap());
    cluster.stop_all_but(survivor);
    let mut foreign = lone_node();
    foreign.open(NAME).exec("CREATE TABLE big (b)").unwrap();
    foreign.open(NAME).wait_for(settled, 1);
    foreign.stop();
    let mut foreign = foreign.at(addresses[replaced]);
    // A first server would notice that another cluster lists it, and serve nobody.
    foreign.id = 7;
    foreign.recover(&[(7, foreign.address)]);
    foreign.start();
    wait_until("the foreign server to lead", || foreign.leader_id() == 7);

    let mut reader = session(&addresses, "max_age=any");
    assert!(reader.begin_read().unwrap().size > 200);
    let servers = addresses.map(|address| address.to_string()).join(",");
    let options = UriOptions::parse("absent", [("servers", &*servers), ("max_age", "any")]).unwrap();
    let mut absent = PageSession::open(&options).unwrap();
    absent.connect().unwrap();
    assert_eq!(absent.cluster(), reader.cluster());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = client_for(order.map(|member| addresses[member].to_string())).build();
        let database = client.database(NAME).with_read_mode(dqlite::ReadMode::AnyAge);
        assert_eq!(
            database.query_one::<i64>("SELECT count(*) FROM big", dqlite::params![]).await.unwrap(),
            1
        );
    });
}
