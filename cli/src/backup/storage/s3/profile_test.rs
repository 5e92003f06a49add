use std::collections::HashMap;
use std::fs;

use serde::Deserialize;

use super::super::credential_source::{CredentialSource, select};
use super::super::settings::BucketSettings;
use super::*;
use crate::error::render;

/// Files and variables, and what botocore makes of them: the URL of an object and the identity, or "refused".
#[derive(Deserialize)]
struct Case {
    name: String,
    config: String,
    credentials: String,
    env: HashMap<String, String>,
    botocore: String,
    /// Part of our refusal, if botocore accepts what we refuse.
    refusal: Option<String>,
}

fn describe(source: &CredentialSource) -> String {
    match source {
        CredentialSource::Environment(keys) | CredentialSource::Keys(keys) => {
            let token = keys.session_token.as_deref().unwrap_or_default();
            format!("{}/{}/{token}", keys.access_key_id, keys.secret_access_key)
        }
        CredentialSource::Process(words) => words.join("|"),
        CredentialSource::WebIdentity(role, _) => format!("{} at {} by a token", role.arn, role.sts_url),
        CredentialSource::Role(role, source) => {
            format!("{} at {} by {}", role.arn, role.sts_url, describe(source))
        }
        other => format!("{other:?}"),
    }
}

fn outcome(case: &Case) -> Result<String> {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    fs::write(home.path().join(".aws/config"), &case.config).unwrap();
    fs::write(home.path().join(".aws/credentials"), &case.credentials).unwrap();
    let mut envs = case.env.clone();
    envs.insert("HOME".into(), home.path().display().to_string());
    envs.insert("AWS_EC2_METADATA_DISABLED".into(), "true".into());
    let config = AwsConfig::read(&StaticEnv { home_dir: Some(home.path().into()), envs })?;
    let settings = BucketSettings::new("bucket", &config)?;
    let (source, _) = select(&config, settings.is_aws())?;
    Ok(format!("{} as {}", settings.url(&settings.region, "key", &[]), describe(&source)))
}

#[test]
fn the_files_select_the_server_and_the_identity_that_botocore_selects_or_are_refused() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/aws-files/cases.jsonl");
    let mut differences = Vec::new();
    for line in fs::read_to_string(path).unwrap().lines() {
        let case: Case = serde_json::from_str(line).unwrap();
        let ours = outcome(&case);
        let is_right = match (&ours, &case.refusal) {
            (Ok(found), None) => *found == case.botocore,
            (Ok(_), Some(_)) => false,
            (Err(_), None) => case.botocore == "refused",
            (Err(problem), Some(part)) => render(problem).contains(part),
        };
        if !is_right {
            differences.push(format!("{}: {ours:?}, botocore: {}", case.name, case.botocore));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn a_harmless_repetition_is_accepted_and_an_error_shows_no_secret() {
    let sections = ini::parse("\u{feff}[a]\nx = 1\n[a]\nx = 1\ny = 2\n").unwrap();
    assert_eq!((sections.len(), sections[0].1.len()), (1, 2));
    assert_eq!(
        render(&ini::parse("[a]\n\nsecret\n").unwrap_err()),
        "line 3 is neither a [section] nor NAME = VALUE"
    );
}
