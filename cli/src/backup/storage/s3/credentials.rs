//! Credentials for S3. The crate `reqsign` fetches them and signs with them; this file selects the source and
//! gives that crate files, HTTP and hashes.
//!
//! The first source that is configured is the only one. If it fails, its error is shown, and no other
//! identity takes its place.

use std::error::Error as _;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use futures_executor::block_on;
use parking_lot::Mutex;
use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider as WebIdentity, Credential, DefaultCredentialProvider,
    ECSCredentialProvider, EnvCredentialProvider, IMDSv2CredentialProvider, ProcessCredentialProvider,
    Profile, RequestSigner, SharedConfig,
};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::time::Timestamp;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Env, Error, FileRead, HttpSend, ProvideCredentialDyn,
    SignRequest, SigningCredential, StaticEnv,
};
use ring::{digest, hmac};
use ureq::http::request::Parts;
use ureq::http::{Request, Response};

use super::answers::{Failure, shown};
use super::http::Http;

/// Time limit for the services of the machine itself, which answer at once if they exist.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const NONE: &str = "there are no credentials. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, name a file \
    with them in AWS_SHARED_CREDENTIALS_FILE, or name a profile in AWS_PROFILE";

/// Returns the environment. Variables that are empty count as not set.
pub fn environment() -> StaticEnv {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    StaticEnv { home_dir: std::env::home_dir(), envs: texts.filter(|(_, value)| !value.is_empty()).collect() }
}

fn context(env: &StaticEnv) -> Context {
    Context::new()
        .with_env(env.clone())
        .with_file_read(System)
        .with_command_execute(System)
        .with_crypto(System)
}

/// Reads the selected profile, which is empty if there is none.
pub fn profile(env: &StaticEnv) -> Result<Profile, String> {
    block_on(SharedConfig::new().load(&context(env))).map_err(|error| {
        format!(
            "{}. Check ~/.aws, or the files that AWS_CONFIG_FILE and AWS_SHARED_CREDENTIALS_FILE name",
            explain(&error)
        )
    })
}

/// Kind of a source of credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Environment,
    WebIdentity,
    Profile,
    Container,
    Instance,
}

/// Returns the source that the settings select. The metadata service of an instance is asked only for a
/// bucket of AWS, or if its address is given: elsewhere nobody knows who answers at the usual address.
fn select(env: &StaticEnv, profile: &Profile, is_aws: bool) -> Result<Source, String> {
    let is_set = |name| env.var(name).is_some();
    let both = |one, other| match (is_set(one), is_set(other)) {
        (true, false) => Err(format!("the environment variable {other} is not set")),
        (found, _) => Ok(found),
    };
    let keys = ["aws_access_key_id", "role_arn", "credential_process", "sso_session", "sso_start_url"];
    let has_profile = keys.iter().any(|key| profile.get(key).is_some());
    let is_disabled = env.var("AWS_EC2_METADATA_DISABLED").is_some_and(|is| is.eq_ignore_ascii_case("true"));
    if both("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID")?
        | both("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")?
    {
        return Ok(Source::Environment);
    }
    if !(has_profile && is_set("AWS_PROFILE")) && both("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN")? {
        return Ok(Source::WebIdentity);
    }
    if has_profile {
        return Ok(Source::Profile);
    }
    if let Some(path) = env.var("AWS_SHARED_CREDENTIALS_FILE") {
        std::fs::read(&path).map_err(|error| format!("AWS_SHARED_CREDENTIALS_FILE: {path}: {error}"))?;
    }
    // A profile may have only the region. Without that, its name is mistyped.
    if is_set("AWS_PROFILE") && profile.get("region").is_none() {
        return Err(format!("the profile {:?} does not exist, or has no credentials", profile.name()));
    }
    if is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") || is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        return Ok(Source::Container);
    }
    let has_instance = !is_disabled && (is_aws || is_set("AWS_EC2_METADATA_SERVICE_ENDPOINT"));
    if has_instance { Ok(Source::Instance) } else { Err(NONE.into()) }
}

type Provider = Box<dyn ProvideCredentialDyn<Credential = Credential>>;

fn of_profile(profile: &Profile) -> Provider {
    match (profile.get("role_arn"), profile.get("web_identity_token_file")) {
        (Some(role), Some(token)) => Box::new(WebIdentity::with_config(role.into(), token.into())),
        (None, _)
            if profile.get("aws_access_key_id").is_none() && profile.get("credential_process").is_some() =>
        {
            Box::new(ProcessCredentialProvider::default())
        }
        _ => {
            let only_profile =
                DefaultCredentialProvider::builder().no_env().no_web_identity().no_ecs().no_imds();
            Box::new(only_profile.build())
        }
    }
}

/// Credentials, which are fetched again before they expire.
pub struct Credentials {
    source: Source,
    /// Name of the source for error messages.
    pub name: String,
    provider: Provider,
    context: Context,
    /// Newest credentials, and whether the server has refused them.
    current: Mutex<Option<(Credential, bool)>>,
}

impl Credentials {
    /// Selects the source. Fetches nothing yet.
    pub fn new(env: &StaticEnv, profile: &Profile, is_aws: bool, http: &Http) -> Result<Credentials, String> {
        let source = select(env, profile, is_aws)?;
        let (name, provider): (String, Provider) = match source {
            Source::Environment => {
                let names = "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN";
                (names.into(), Box::new(EnvCredentialProvider::new()))
            }
            Source::WebIdentity => ("the web identity".into(), Box::new(WebIdentity::new())),
            Source::Profile => (format!("the profile {:?}", profile.name()), of_profile(profile)),
            Source::Container => {
                ("the role of the container".into(), Box::new(ECSCredentialProvider::default()))
            }
            Source::Instance => {
                ("the role of the instance".into(), Box::new(IMDSv2CredentialProvider::new()))
            }
        };
        let http = match source {
            // A proxy would ask the service of its own machine.
            Source::Container | Source::Instance => Http::new(&StaticEnv::default(), None, METADATA_TIMEOUT)?,
            _ => http.clone(),
        };
        let context = context(env).with_http_send(http);
        Ok(Credentials { source, name, provider, context, current: Mutex::new(None) })
    }

    /// Notes that the server has refused the credentials. Returns whether the source may have newer ones.
    pub fn note_refusal(&self) -> bool {
        self.current.lock().iter_mut().for_each(|(_, is_refused)| *is_refused = true);
        self.source != Source::Environment
    }

    /// Adds the signature to the headers of a request.
    pub fn sign(&self, request: &mut Parts, region: &str) -> Result<(), Failure> {
        let signer = RequestSigner::new("s3", region);
        let credential = self.get()?;
        let signed = block_on(signer.sign_request(&self.context, request, Some(&credential), None));
        signed.map_err(|error| io::Error::other(format!("cannot sign a request: {}", explain(&error))).into())
    }

    fn get(&self) -> Result<Credential, Failure> {
        let mut current = self.current.lock();
        if let Some((credential, false)) = &*current
            && credential.is_valid()
        {
            return Ok(credential.clone());
        }
        let error = match block_on(self.provider.provide_credential_dyn(&self.context)) {
            Ok(Some(credential)) => return Ok(current.insert((credential, false)).0.clone()),
            Ok(None) => Error::config_invalid("it has none, or only a part of them"),
            Err(error) => error,
        };
        let text = format!("no credentials from {}: {}", self.name, explain(&error));
        match &*current {
            Some((credential, false)) if credential.is_valid_at(Timestamp::now()) => Ok(credential.clone()),
            // Most likely this is no instance, and the credentials were forgotten.
            None if self.source == Source::Instance => {
                Err(io::Error::other(format!("{NONE} ({text})")).into())
            }
            _ if error.is_retryable() => Err(Failure::Transient(text)),
            _ => Err(io::Error::other(text).into()),
        }
    }
}

fn explain(error: &Error) -> String {
    shown(&error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
}

impl HttpSend for Http {
    async fn http_send(&self, request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        let (head, content) = request.into_parts();
        let answer = match head.method == ureq::http::Method::GET {
            true => self.send(Request::from_parts(head, ())),
            false => self.send(Request::from_parts(head, &content[..])),
        };
        let answer = answer.map_err(|failure| match failure {
            Failure::Transient(text) => Error::unexpected(text).set_retryable(true),
            Failure::Permanent(error) => Error::unexpected(error.to_string()),
        });
        let (head, mut body) = answer?.into_parts();
        let content = body.read_to_vec().map_err(|error| Error::unexpected(error.to_string()))?;
        Ok(Response::from_parts(head, content.into()))
    }
}

/// Files, processes and hashes of this machine.
#[derive(Debug)]
struct System;

impl FileRead for System {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        std::fs::read(path).map_err(|error| Error::unexpected(format!("{path}: {error}")))
    }
}

impl CommandExecute for System {
    async fn command_execute(
        &self,
        program: &str,
        arguments: &[&str],
    ) -> reqsign_core::Result<CommandOutput> {
        let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
        let output = output.map_err(|error| Error::unexpected(format!("{program}: {error}")))?;
        let status = output.status.code().unwrap_or(-1);
        Ok(CommandOutput { status, stdout: output.stdout, stderr: output.stderr })
    }
}

fn array<const N: usize>(hash: impl AsRef<[u8]>) -> reqsign_core::Result<[u8; N]> {
    hash.as_ref().try_into().map_err(|_| Error::unexpected("a hash has the wrong size"))
}

impl CryptoProvider for System {
    fn sha1(&self, input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only selects: no source is asked.
    fn selected(variables: &[(&str, &str)], is_aws: bool) -> Result<Source, String> {
        let envs = variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let env = StaticEnv { home_dir: None, envs };
        select(&env, &profile(&env).unwrap(), is_aws)
    }

    #[test]
    fn the_role_of_the_instance_is_the_last_choice_and_only_for_aws() {
        let id = ("AWS_ACCESS_KEY_ID", "a");
        let secret = ("AWS_SECRET_ACCESS_KEY", "b");
        assert_eq!(selected(&[], true), Ok(Source::Instance));
        assert_eq!(selected(&[], false), Err(NONE.into()));
        assert_eq!(selected(&[("AWS_EC2_METADATA_DISABLED", "True")], true), Err(NONE.into()));
        assert_eq!(selected(&[id, secret], true), Ok(Source::Environment));
        let token = ("AWS_WEB_IDENTITY_TOKEN_FILE", "token");
        for mistake in [id, secret, token, ("AWS_PROFILE", "typo"), ("AWS_SHARED_CREDENTIALS_FILE", "/none")]
        {
            assert!(selected(&[mistake], true).is_err_and(|text| text != NONE), "{mistake:?}");
        }
    }
}
