//! Continuous backups in a mock of S3 that behaves as real servers and their gateways do.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;

use rustix::process::Signal;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto, version};

use super::mock::{Answer, Mock, Request};
use crate::sandbox::{Sandbox, exec, with_value};
use crate::support::{Duration, Instant, wait_until};

const PLACE: &str = "s3://b/a&b <ü>+%41";

fn without_keys(mock: &Mock) -> Sandbox {
    let mut sandbox = Sandbox::new();
    sandbox.variables.push(("AWS_ENDPOINT_URL", mock.url.clone()));
    sandbox
}

pub fn machine(mock: &Mock) -> Sandbox {
    let mut sandbox = without_keys(mock);
    sandbox
        .variables
        .extend([("AWS_ACCESS_KEY_ID", "key".into()), ("AWS_SECRET_ACCESS_KEY", "secret".into())]);
    sandbox
}

fn is_put(request: &Request, name: &str) -> bool {
    request.method == "PUT" && request.path.contains(name)
}

/// Asks for the list of a place without a backup. Returns whether the bucket has answered, and the output.
fn reaches(sandbox: &Sandbox) -> (bool, String) {
    let (_, text) = sandbox.run(&["backup", "list", "s3://b/none"]);
    (text.contains("is no continuous backup"), text)
}

#[test]
fn no_answer_of_a_gateway_counts_as_stored_or_as_a_whole_file() {
    let mock = Mock::start(None);
    mock.state.lock().objects.insert(format!("{}/", &PLACE[7..]), Vec::new());
    let sandbox = machine(&mock);
    let node = with_value("a");
    let backup = sandbox.follow(&node, PLACE, &[]).after("copied");
    let login = format!("{}/login", mock.url);
    let mut pages = vec![Answer::new(200, "<html>Soon</html>"), Answer::new(302, "").with("location", login)];
    mock.hook(move |request, _| pages.pop_if(|_| is_put(request, "changes-")));
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    assert_eq!(backup.stop().matches("Trying again").count(), 2);
    assert_eq!(mock.count(|request| request.path == "/login"), 0);
    // The download breaks off, and the server ignores the range in the next request.
    let mut is_first = true;
    mock.hook(move |request, objects| {
        let is_cut = request.path.contains("copy-") && std::mem::take(&mut is_first);
        is_cut.then(|| Answer { cut: Some(50), ..Answer::new(200, objects[&request.path[3..]].clone()) })
    });
    assert_eq!(sandbox.newest(PLACE), "a,b");
    assert_eq!(mock.count(|request| request.header("range") == "bytes=50-"), 1);
}

#[test]
fn a_download_may_break_off_any_number_of_times_while_it_advances() {
    let mock = Mock::start(None);
    let sandbox = machine(&mock);
    let node = with_value("a");
    exec(&node, "app", "CREATE TABLE large AS SELECT randomblob(8000000) AS b");
    sandbox.follow(&node, PLACE, &[]).after("copied").stop();
    let mut cuts: Vec<_> = (1..=7).rev().map(|attempt| attempt * 1_100_000).collect();
    mock.hook(move |request, objects| {
        let cut = cuts.pop_if(|_| request.path.contains("copy-"))?;
        Some(Answer { cut: Some(cut), ..Answer::new(200, objects[&request.path[3..]].clone()) })
    });
    assert_eq!(sandbox.newest(PLACE), "a");
    assert_eq!(mock.count(|request| !request.header("range").is_empty()), 7);
}

#[test]
fn a_large_copy_is_sent_in_parts_and_a_refusal_in_the_middle_of_one_is_shown() {
    let mock = Mock::start(None);
    let sandbox = machine(&mock);
    let node = with_value("a");
    exec(&node, "app", "CREATE TABLE large AS SELECT randomblob(6000000) AS b");
    mock.hook(|request, _| {
        is_put(request, "copy-").then(|| Answer { cut: Some(999), ..Answer::error(400, "Quota") })
    });
    sandbox.follow(&node, PLACE, &["--part-size", "5MiB"]).fails("400 Quota: Text of Quota");
    assert_eq!(mock.count(|request| request.method == "DELETE" && request.query.contains_key("uploadId")), 1);
    // The last request may fail although its status is 200.
    let mut errors = vec![Answer::error(200, "InternalError")];
    mock.hook(move |request, _| {
        errors.pop_if(|_| request.method == "POST" && request.query.contains_key("uploadId"))
    });
    assert!(
        sandbox
            .follow(&node, PLACE, &["--part-size", "5MiB"])
            .after("copied")
            .stop()
            .contains("InternalError")
    );
    assert_eq!(mock.count(|request| request.query.get("partNumber").is_some_and(|number| number == "2")), 1);
    assert_eq!(sandbox.newest(PLACE), "a");
}

#[test]
fn writers_on_two_machines_exclude_each_other_and_one_that_was_replaced_stores_nothing() {
    let mock = Mock::start(None);
    let first = machine(&mock);
    let second = machine(&mock);
    let node = with_value("a");
    drop(first.follow(&node, PLACE, &[]).after("copied"));
    let backup = first.follow(&node, PLACE, &[]).after("continued");
    assert!(!backup.output().contains("last writer"), "its own machine knows that the last one is dead");
    second.follow(&node, PLACE, &[]).fails("another backup is writing to it, process");
    backup.suspend();
    let successor = second.follow(&node, PLACE, &[]).after("continued");
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    successor.stop();
    let pieces = mock.count(|request| is_put(request, "changes-"));
    backup.signal(Signal::CONT);
    backup.fails("another backup has taken over");
    assert_eq!(mock.count(|request| is_put(request, "changes-")), pieces);
    assert!(
        !first.follow(&node, PLACE, &[]).after("continued").stop().contains("last writer"),
        "it was released"
    );
    assert_eq!(first.newest(PLACE), "a,b");
    let is_blind = |request: &Request| {
        request.header("if-match").is_empty() && request.header("if-none-match").is_empty()
    };
    assert_eq!(mock.count(|request| is_put(request, "/writer") && is_blind(request)), 0);
}

#[test]
fn an_idle_place_with_many_databases_costs_one_request_in_ten_seconds_and_keeps_its_progress() {
    const COUNT: usize = 20;
    let mock = Mock::start(None);
    let first = machine(&mock);
    let mut node = with_value("a");
    let address = node.address.to_string();
    (1..COUNT).for_each(|number| exec(&node, &format!("app{number}"), "CREATE TABLE t (v)"));
    let all = ["--all", "--continuous", "s3://b/all"];
    let mut backup = first.start(&[], &address, &all);
    backup.says("\"copied\"", COUNT);
    // The log moves on without a change of these databases.
    exec(&node, "without tables", "PRAGMA user_version = 1");
    let index = node.open("app").integer("SELECT last_index FROM dqlite_status");
    let renewals = || mock.count(|request| is_put(request, "/all/writer"));
    let await_renewals = |more| {
        let count = renewals() + more;
        wait_until("renewals", || renewals() >= count);
        (Instant::now(), mock.count(|_| true))
    };
    let (begun, before) = await_renewals(1);
    let (ended, after) = await_renewals(2);
    assert_eq!(after - before, 2, "{:#?}", &mock.state.lock().seen[before..]);
    assert!(ended - begun > Duration::from_secs(19));
    let second = machine(&mock);
    let rival = second.start(&[], &address, &all);
    second.follow(&node, "s3://b/all/app", &[]).fails("another backup is writing to it, process");
    rival.fails("another backup is writing to it, process");
    drop(backup);
    // A killed writer of 0.4.0 leaves this file, which does not close the backup.
    let text = "another backup is writing to this folder, as a part of all databases. If that one has ended, \
                use its release, or remove the file \"closed\"";
    mock.state.lock().objects.insert("all/app/closed".into(), text.into());
    let end = || {
        let found = second.json(&["backup", "list", "s3://b/all/app"]).1["databases"][0].take();
        assert_eq!(found["diverged"], false);
        found["ranges"][0]["last"]["index"].as_i64().unwrap()
    };
    assert!(end() >= index);
    // The next writer stores that progress before it asks the cluster anything.
    node.stop();
    let successor = first.follow(&node, "s3://b/all/app", &[]);
    let reaches_index = |key: &String| {
        let last = key.strip_prefix("all/app/changes-").and_then(|name| name.split('-').nth(1));
        last.is_some_and(|last| last.parse::<i64>().unwrap() >= index)
    };
    wait_until("the takeover", || mock.state.lock().objects.keys().any(reaches_index));
    drop(successor);
    mock.state.lock().objects.retain(|key, _| !key.ends_with("writer"));
    assert!(end() >= index);
}

#[test]
fn a_takeover_is_noticed_by_an_idle_writer_also_if_the_server_ignores_conditions() {
    let node = with_value("a");
    let backups = [false, true].map(|ignores_conditions| {
        let mock = Mock::start(None);
        mock.state.lock().ignores_conditions = ignores_conditions;
        let sandbox = machine(&mock);
        let backup = sandbox.follow(&node, "s3://b/app", &[]).after("copied");
        mock.state.lock().objects.insert("app/writer".into(), br#"{"writer": "other"}"#.to_vec());
        (sandbox, backup)
    });
    for (_sandbox, backup) in backups {
        backup.fails("another backup has taken over");
    }
}

#[test]
fn rights_for_one_prefix_suffice_although_a_missing_object_is_then_denied() {
    let mock = Mock::start(None);
    mock.hook(|request, objects| {
        let key = request.query.get("prefix").map_or(&request.path[3..], String::as_str);
        let is_missing = request.method == "GET" && request.path != "/b/" && !objects.contains_key(key);
        (!key.starts_with("own/") || is_missing).then(|| Answer::error(403, "AccessDenied"))
    });
    let sandbox = machine(&mock);
    let node = with_value("a");
    let arguments = ["--all", "--continuous", "s3://b/own", "--keep", "1s"];
    let backup = sandbox.start(&[], &node.address.to_string(), &arguments).after("copied");
    assert_eq!(sandbox.newest("s3://b/own/app"), "a");
    exec(&node, "app", "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    wait_until("the removal", || !mock.state.lock().objects.keys().any(|key| key.starts_with("own/app/")));
    assert!(!backup.stop().contains("failed"));
    // An object that exists and cannot be read is not taken for a missing one.
    mock.hook(|request, _| request.path.ends_with("/writer").then(|| Answer::error(403, "AccessDenied")));
    let puts = mock.count(|request| request.method == "PUT");
    sandbox.start(&[], &node.address.to_string(), &arguments).fails("403 AccessDenied");
    assert_eq!(mock.count(|request| request.method == "PUT"), puts);
}

#[test]
fn small_files_that_a_lifecycle_rule_takes_are_not_needed_and_are_renewed() {
    let is_small =
        |key: &str| ["/format", "/database", "/databases", "/cluster"].iter().any(|end| key.ends_with(end));
    let mock = Mock::start(None);
    let sandbox = machine(&mock);
    let node = with_value("a");
    let small = || mock.state.lock().objects.keys().filter(|key| is_small(key)).count();
    let expire = || mock.state.lock().objects.retain(|key, _| !is_small(key));
    let arguments = ["--all", "--continuous", "s3://b/all", "--copy-every", "200ms"];
    let backup = sandbox.start(&[], &node.address.to_string(), &arguments).after("copied");
    wait_until("all files", || small() == 5);
    expire();
    wait_until("their renewal", || small() == 5);
    backup.stop();
    let is_sound = || {
        let (code, text) = sandbox.run(&["backup", "verify", "s3://b/all"]);
        assert!(code == 0 && text.contains("databases is lost") && text.contains("app in "), "{text}");
    };
    let archive = |is_archived: fn(&str) -> bool| {
        mock.hook(move |request, _| {
            (request.method == "GET" && is_archived(&request.path))
                .then(|| Answer::error(403, "InvalidObjectState"))
        });
    };
    archive(is_small);
    is_sound();
    archive(|key| key.contains("/copy-"));
    assert!(sandbox.run(&["backup", "verify", "s3://b/all"]).1.contains("restore-object"));
    // Without the lease, only the folders tell the names.
    archive(|_| false);
    expire();
    mock.state.lock().objects.remove("all/writer");
    is_sound();
}

#[test]
fn a_writer_deletes_its_old_versions_of_the_lease_if_it_may() {
    let node = with_value("a");
    for (is_allowed, versions) in [(true, 1), (false, 2)] {
        let mock = Mock::start(None);
        mock.state.lock().lease_versions = Some(Vec::new());
        mock.hook(move |request, _| {
            (!is_allowed && request.query.contains_key("versionId"))
                .then(|| Answer::error(403, "AccessDenied"))
        });
        let sandbox = machine(&mock);
        let output = sandbox.follow(&node, PLACE, &[]).after("copied").stop();
        assert!(!output.contains("AccessDenied"), "{output}");
        let left = mock.state.lock().lease_versions.take().unwrap().len();
        assert_eq!(left.min(2), versions);
        assert!(is_allowed || mock.count(|request| request.query.contains_key("versionId")) == 1);
    }
}

#[test]
fn a_server_without_conditional_writes_gets_a_backup_and_a_warning() {
    let mock = Mock::start(None);
    mock.hook(|request, _| {
        (!request.header("if-none-match").is_empty()).then(|| Answer::error(501, "NotImplemented"))
    });
    let sandbox = machine(&mock);
    let node = with_value("a");
    assert!(sandbox.follow(&node, PLACE, &[]).after("copied").stop().contains("no conditional writes"));
    assert_eq!(sandbox.newest(PLACE), "a");
}

#[test]
fn a_server_with_only_tls_1_2_is_reached_if_its_certificate_is_trusted() {
    let files = Sandbox::new();
    let [key, certificate] = ["key", "certificate"].map(|name| crate::shown(files.path(name)));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3".split(' '));
    openssl.args(["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]);
    assert!(openssl.args(["-keyout", &key, "-out", &certificate]).output().unwrap().status.success());
    #[allow(deprecated)]
    let tls = ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
    let tls = tls.with_protocol_versions(&[&version::TLS12]).unwrap().with_no_client_auth();
    let chain = vec![CertificateDer::from_pem_file(&certificate).unwrap()];
    let mock =
        Mock::start(Some(tls.with_single_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap()));
    let mut sandbox = machine(&mock);
    assert!(reaches(&sandbox).1.contains("AWS_CA_BUNDLE"));
    sandbox.variables.push(("AWS_CA_BUNDLE", certificate));
    assert!(reaches(&sandbox).0);
}

#[test]
fn the_region_that_the_server_names_is_used() {
    let mock = Mock::start(None);
    let header = || Answer::error(301, "PermanentRedirect").with("x-amz-bucket-region", "eu-west-3");
    let element = || Answer::new(400, "<Error><Code>Wrong</Code><Region>eu-west-3</Region></Error>");
    for refusal in [header, element] {
        mock.hook(move |request, _| {
            (!request.header("authorization").contains("/eu-west-3/s3/")).then(refusal)
        });
        assert!(reaches(&machine(&mock)).0);
    }
}

#[test]
fn only_the_proxy_of_the_scheme_is_used_and_it_gets_virtual_hosted_addresses() {
    let mock = Mock::start(None);
    let proxy = Mock::start(None);
    let is_proxied = || proxy.count(|_| true) > 0;
    let mut sandbox = machine(&mock);
    sandbox.variables.push(("HTTPS_PROXY", proxy.url.clone()));
    assert!(reaches(&sandbox).0 && !is_proxied());
    sandbox.variables.extend([("http_proxy", proxy.url.clone()), ("NO_PROXY", "a, 127.0.0.0/8".into())]);
    assert!(reaches(&sandbox).0 && !is_proxied());
    let endpoint = mock.url.replace("127.0.0.1", "localhost");
    sandbox.variables.push(("AWS_ENDPOINT_URL_S3", endpoint.clone()));
    fs::create_dir(sandbox.path(".aws")).unwrap();
    fs::write(sandbox.path(".aws/config"), "[default]\ns3 =\n  addressing_style = virtual\n").unwrap();
    assert!(reaches(&sandbox).0 && is_proxied());
    let host = endpoint.replace("http://", "b.");
    // One list is for files, and one for folders.
    assert_eq!(proxy.count(|request| request.path == "/" && request.header("host") == host), 2);
}

fn assumed_role(action: &str, key: &str) -> Answer {
    let result = format!(
        "<R><{action}Result><Credentials><AccessKeyId>{key}</AccessKeyId>\
         <SecretAccessKey>s</SecretAccessKey><SessionToken>token</SessionToken>\
         <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></{action}Result></R>"
    );
    Answer::new(200, result)
}

/// Returns a mock that is also the services with credentials. Each names its key after itself and a counter.
fn with_services() -> Mock {
    let mock = Mock::start(None);
    let mut count = 0;
    mock.hook(move |request, _| {
        let is_allowed = request.header("x-aws-ec2-metadata-token") == "ticket";
        let mut key = |name| {
            count += 1;
            format!("{name}{count}")
        };
        let json = |key| {
            let json = serde_json::json!({"Code": "Success", "AccessKeyId": key, "SecretAccessKey": "s",
                "Token": "token", "Expiration": "2999-01-01T00:00:00Z"});
            Answer::new(200, json.to_string())
        };
        Some(match &*request.path {
            "/latest/api/token" => Answer::new(200, "ticket"),
            "/latest/meta-data/iam/security-credentials/" if is_allowed => Answer::new(200, "role"),
            "/latest/meta-data/iam/security-credentials/role" if is_allowed => json(key("instance")),
            "/container" => json(key("container")),
            "/sts/" if request.method == "POST" && request.header("authorization").contains("=process/") => {
                assumed_role("AssumeRole", &key("ROLE_OF_PROCESS_"))
            }
            "/sts/" => assumed_role("AssumeRoleWithWebIdentity", &key("web")),
            _ if request.header("authorization").contains("=instance1/") => {
                Answer::error(400, "ExpiredToken")
            }
            _ => return None,
        })
    });
    mock
}

#[test]
fn credentials_come_from_a_profile_a_web_identity_a_container_or_an_instance() {
    let cases: [(&[(&'static str, &str)], &str); 8] = [
        (&[("AWS_SHARED_CREDENTIALS_FILE", "keys")], "file/"),
        (
            &[("AWS_SHARED_CREDENTIALS_FILE", "keys"), ("AWS_CONFIG_FILE", "config"), ("AWS_PROFILE", "p")],
            "named/",
        ),
        (&[("AWS_CONFIG_FILE", "config"), ("AWS_PROFILE", "process")], "process/"),
        (&[("AWS_CONFIG_FILE", "config"), ("AWS_PROFILE", "web")], "web1/"),
        (&[("AWS_CONFIG_FILE", "config"), ("AWS_PROFILE", "role")], "ROLE_OF_PROCESS_1/"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "jwt"), ("AWS_ROLE_ARN", "arn:aws:iam::1:role/r")], "web1/"),
        (&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "MOCK/container")], "container1/"),
        // Its first key has expired, so that it is asked again.
        (&[("AWS_EC2_METADATA_DISABLED", "false")], "instance2/"),
    ];
    let keys =
        |name| format!("aws_access_key_id = {name}\naws_secret_access_key = s\naws_session_token = token\n");
    let config = "[profile p]\nregion = eu-north-1\n[profile process]\ncredential_process = ./print\n\
                  [profile web]\nrole_arn = arn:aws:iam::1:role/r\nweb_identity_token_file = jwt\n\
                  [profile role]\nrole_arn = arn:aws:iam::123456789012:role/r\nsource_profile = process\n";
    let print = r#"#!/bin/sh
        echo '{"Version": 1, "AccessKeyId": "process", "SecretAccessKey": "s", "SessionToken": "token"}'"#;
    for (variables, key) in cases {
        let mock = with_services();
        let mut sandbox = without_keys(&mock);
        let keys = format!("[default]\n{}[p]\n{}", keys("file"), keys("named"));
        for (name, content) in [("keys", &*keys), ("config", config), ("jwt", "identity"), ("text", print)] {
            fs::write(sandbox.path(name), content).unwrap();
        }
        // Another thread may fork while this one has a file open for writing, which then cannot be executed.
        crate::copy(sandbox.path("text"), sandbox.path("print"));
        fs::set_permissions(sandbox.path("print"), fs::Permissions::from_mode(0o700)).unwrap();
        let services = [("AWS_EC2_METADATA_SERVICE_ENDPOINT", "MOCK"), ("AWS_ENDPOINT_URL_STS", "MOCK/sts")];
        let with_url = |(name, value): &(&'static str, &str)| (*name, value.replace("MOCK", &mock.url));
        sandbox.variables.extend(services.iter().map(with_url));
        assert!(reaches(&sandbox).1.contains("there are no credentials") && mock.count(|_| true) == 0);
        sandbox.variables.extend(variables.iter().map(with_url));
        let (is_reached, text) = reaches(&sandbox);
        assert!(is_reached, "{key}: {text}");
        let last = mock.state.lock().seen.pop().unwrap();
        assert!(last.header("authorization").contains(&format!("Credential={key}")), "{key}: {last:?}");
        assert_eq!(last.header("authorization").contains("/eu-north-1/"), key == "named/");
        assert_eq!(last.header("x-amz-security-token"), "token");
    }
}
