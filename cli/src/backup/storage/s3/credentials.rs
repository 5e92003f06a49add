//! Credentials for S3. The crate `reqsign` fetches them from the selected source and signs with them; this
//! file gives that crate files, HTTP and hashes.

use std::error::Error as _;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures_executor::block_on;
use parking_lot::Mutex;
use reqsign_aws_v4::{
    AssumeRoleCredentialProvider as AssumeRole, AssumeRoleWithWebIdentityCredentialProvider as WebIdentity,
    Credential, ECSCredentialProvider, IMDSv2CredentialProvider, ProcessCredentialProvider, RequestSigner,
    SSOCredentialProvider, StaticCredentialProvider,
};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::time::Timestamp;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, ProvideCredential, SignRequest,
    Signer, SigningCredential, StaticEnv,
};
use ring::{digest, hmac};
use ureq::http::request::Parts;
use ureq::http::{Request, Response};

use super::answers::{Failure, shown};
use super::http::Http;
use super::identity::{NONE, Role, Source, select};
use super::profile::AwsConfig;
use super::settings::DEFAULT_REGION;
use crate::error::render;

/// Time limit for the services of the machine itself, which answer at once if they exist.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// Credentials, which are fetched again before they expire.
pub struct Credentials {
    /// Name of the source for error messages.
    pub name: String,
    is_of_environment: bool,
    is_of_instance: bool,
    env: StaticEnv,
    is_aws: bool,
    http: Http,
    /// Provider for single sign-on, which keeps its session between two calls.
    single_sign_on: SSOCredentialProvider,
    /// Newest credentials, and whether the server has refused them.
    current: Mutex<Option<(Credential, bool)>>,
}

/// Returns the surroundings for `reqsign`, whose environment has the settings of the profile that it needs.
fn context(config: &AwsConfig, http: Http) -> Context {
    let mut env = config.env.clone();
    for name in ["ec2_metadata_service_endpoint", "ec2_metadata_service_endpoint_mode"] {
        env.envs.extend(config.get(name).map(|value| (format!("AWS_{}", name.to_uppercase()), value)));
    }
    env.envs.extend(config.config_path.clone().map(|path| ("AWS_CONFIG_FILE".into(), path)));
    Context::new().with_env(env).with_file_read(System).with_crypto(System).with_http_send(http)
}

fn web_identity(role: Role, token_file: String) -> WebIdentity {
    let provider = WebIdentity::with_config(role.arn, token_file.into()).with_sts_endpoint(role.sts_url);
    role.session_name.into_iter().fold(provider, WebIdentity::with_role_session_name)
}

fn assume_role(role: Role, keys: &Credential, region: String, context: &Context) -> AssumeRole {
    let fixed = StaticCredentialProvider::new(&keys.access_key_id, &keys.secret_access_key);
    let fixed = keys.session_token.iter().fold(fixed, |fixed, token| fixed.with_session_token(token));
    let signer = Signer::new(context.clone(), fixed, RequestSigner::new("sts", &region));
    let provider = AssumeRole::new(role.arn, signer).with_region(region).with_sts_endpoint(role.sts_url);
    let provider = role.session_name.into_iter().fold(provider, AssumeRole::with_role_session_name);
    let provider = role.external_id.into_iter().fold(provider, AssumeRole::with_external_id);
    role.duration_s.into_iter().fold(provider, AssumeRole::with_duration_seconds)
}

fn ask(provider: impl ProvideCredential<Credential = Credential>, context: &Context) -> Fetched {
    let found = block_on(provider.provide_credential(context))?;
    found.ok_or_else(|| Error::config_invalid("it has none, or only a part of them"))
}

type Fetched = reqsign_core::Result<Credential>;

fn invalid_config(error: anyhow::Error) -> Error {
    Error::config_invalid(render(&error))
}

impl Credentials {
    /// Selects the source. Fetches nothing yet.
    pub fn new(config: &AwsConfig, is_aws: bool, http: &Http) -> Result<Credentials> {
        let (source, name) = select(config, is_aws)?;
        Ok(Credentials {
            name,
            is_of_environment: matches!(source, Source::Environment(_)),
            is_of_instance: matches!(source, Source::Instance),
            env: config.env.clone(),
            is_aws,
            http: http.clone(),
            single_sign_on: SSOCredentialProvider::new(),
            current: Mutex::new(None),
        })
    }

    /// Notes that the server has refused the credentials. Returns whether the source may have newer ones.
    pub fn note_refusal(&self) -> bool {
        self.current.lock().iter_mut().for_each(|(_, is_refused)| *is_refused = true);
        !self.is_of_environment
    }

    /// Fetches credentials. Reads the files again, because other programs renew the keys in them.
    fn fetch(&self) -> Fetched {
        let config = AwsConfig::read(&self.env).map_err(invalid_config)?;
        let (source, name) = select(&config, self.is_aws).map_err(invalid_config)?;
        if name != self.name {
            return Err(Error::config_invalid("it is not configured any more"));
        }
        self.fetch_from(source, &config)
    }

    fn fetch_from(&self, source: Source, config: &AwsConfig) -> Fetched {
        let http = match source {
            // A proxy would ask the service of its own machine.
            Source::Container | Source::Instance => {
                Http::new(&StaticEnv::default(), None, METADATA_TIMEOUT).map_err(invalid_config)?
            }
            _ => self.http.clone(),
        };
        let context = context(config, http);
        match source {
            Source::Environment(keys) | Source::Keys(keys) => Ok(keys),
            Source::Process(words) => ask(
                ProcessCredentialProvider::new().with_command("credential_process"),
                &context.with_command_execute(Process(words)),
            ),
            Source::SingleSignOn(profile) => ask(self.single_sign_on.clone().with_profile(profile), &context),
            Source::WebIdentity(role, token_file) => ask(web_identity(role, token_file), &context),
            Source::Role(role, source) => {
                let keys = self.fetch_from(*source, config)?;
                let region = config.region().unwrap_or_else(|| DEFAULT_REGION.into());
                let provider = assume_role(role, &keys, region.clone(), &context);
                ask(provider, &context.with_http_send(FormPoster { http: self.http.clone(), keys, region }))
            }
            Source::Container => ask(ECSCredentialProvider::default(), &context),
            Source::Instance => ask(IMDSv2CredentialProvider::new(), &context),
        }
    }

    /// Adds the signature to the headers of a request.
    pub fn sign(&self, request: &mut Parts, region: &str) -> Result<(), Failure> {
        let signer = RequestSigner::new("s3", region);
        let credential = self.get()?;
        let context = Context::new().with_crypto(System);
        let signed = block_on(signer.sign_request(&context, request, Some(&credential), None));
        signed.map_err(|error| io::Error::other(format!("cannot sign a request: {}", explain(&error))).into())
    }

    fn get(&self) -> Result<Credential, Failure> {
        let mut current = self.current.lock();
        if let Some((credential, false)) = &*current
            && credential.is_valid()
        {
            return Ok(credential.clone());
        }
        let error = match self.fetch() {
            Ok(credential) => return Ok(current.insert((credential, false)).0.clone()),
            Err(error) => error,
        };
        let text = format!("no credentials from {}: {}", self.name, explain(&error));
        match &*current {
            Some((credential, false)) if credential.is_valid_at(Timestamp::now()) => Ok(credential.clone()),
            // Most likely this is no instance, and the credentials were forgotten.
            None if self.is_of_instance => Err(io::Error::other(format!("{NONE} ({text})")).into()),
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

/// Client that sends a request for a role as a form, and signs that. `reqsign` would send a short one as a
/// GET, which AWS takes and MinIO does not.
#[derive(Debug)]
struct FormPoster {
    http: Http,
    keys: Credential,
    region: String,
}

impl HttpSend for FormPoster {
    async fn http_send(&self, request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        let url = request.uri().to_string();
        let Some((url, form)) = url.split_once('?') else { return self.http.http_send(request).await };
        let post = Request::post(url)
            .header("content-type", "application/x-www-form-urlencoded")
            .header("x-amz-content-sha256", hex::encode(System.sha256(form.as_bytes())?))
            .body(Bytes::from(form.to_owned()));
        let (mut head, form) = post.map_err(|error| Error::request_invalid(error.to_string()))?.into_parts();
        let context = Context::new().with_crypto(System);
        let signer = RequestSigner::new("sts", &self.region);
        signer.sign_request(&context, &mut head, Some(&self.keys), None).await?;
        self.http.http_send(Request::from_parts(head, form)).await
    }
}

/// Files and hashes of this machine.
#[derive(Debug)]
struct System;

impl FileRead for System {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        std::fs::read(path).map_err(|error| Error::unexpected(format!("{path}: {error}")))
    }
}

/// Command that prints credentials, with its arguments. `reqsign` would split it by other rules.
#[derive(Debug)]
struct Process(Vec<String>);

impl CommandExecute for Process {
    async fn command_execute(&self, _: &str, _: &[&str]) -> reqsign_core::Result<CommandOutput> {
        let (program, arguments) = self.0.split_first().expect("an empty command is refused");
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
