//! Clusters that cannot serve a page client.

use dqlite::Access;
use dqlite::internals::pages::Denial;

use super::proxy::Old;
use super::*;

#[test]
fn a_leader_without_pages_is_named_at_once_and_later_waited_for() {
    for old in [Old::Servers, Old::Failure] {
        let served = Proxied::start();
        let mut earlier = served.session("lease=0&timeout=2");
        counter(&mut earlier);
        served.proxy.state().old = Some(old);
        assert_fails(served.session("").begin_read(), 14, "C dqlite or an older release");
        assert_fails(earlier.begin_read(), 261, "C dqlite or an older release");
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
    assert_fails(page(&mut reader, 100), 266, &served.proxy.address.to_string());
    reader.end();
    assert_fails(commit(&mut writer, written), 778, "nothing was committed");
    let begin = Instant::now();
    for _ in 0..100 {
        assert_fails(reader.begin_read(), 261, "no leader has answered within 2s");
        assert!(begin.elapsed() < MAX_WAIT);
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
    assert_fails(session(&[one.proxy.address, other.proxy.address], "").begin_read(), 14, "two clusters");
    let options = Options::parse("app-wal", [("servers", &*one.proxy.address.to_string())]).unwrap();
    assert_fails(Session::open(&options).unwrap().begin_read(), 14, "reserved");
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
    assert_fails(client.lock(), 8, "right admin");
    assert_eq!(client.lock().unwrap_err().denial(), Some(Denial::Write));
    assert_eq!([admin.may_write(), client.may_write()], [Ok(true), Ok(false)]);
    assert_eq!(with("next.crt", "next.key").may_write().unwrap_err().denial(), Some(Denial::Certificate));
    assert_fails(session(&[node.address], "").begin_read(), 14, "cert= and key=");
    assert_fails(with("next.crt", "next.key").begin_read(), 14, "certificate");
    let options = Options::parse(NAME, [("servers", "@none"), ("cert", "/none.crt"), ("key", "/none.key")]);
    assert_fails(Session::open(&options.unwrap()).map(drop), 14, "/none.crt");
}
