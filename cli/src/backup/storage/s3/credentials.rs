//! Fetches and caches the credentials for S3, and signs requests with them.
//!
//! The module `credential_source` chooses one source of credentials, such as fixed keys or an IAM role. Many
//! sources issue temporary credentials, whereas a continuous backup runs for months. So [`Credentials`]
//! fetches new credentials shortly before the cached ones expire. If that refresh fails, the cached
//! credentials stay in use until they actually expire. If the S3 server rejects the cached credentials, new
//! credentials are fetched at once, and a failure of that fetch is an error.
//!
//! The crate `reqsign` implements the signatures and the protocols of the sources, but does no I/O and no
//! hashing itself. The rest of this file implements the traits through which `reqsign` reads files, runs
//! commands, sends HTTP requests and computes hashes.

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

use super::credential_source::{CredentialSource, IamRole, NONE, select};
use super::http::Http;
use super::profile::AwsConfig;
use super::responses::{S3Failure, shown};
use super::settings::DEFAULT_REGION;
use crate::error::render;

/// Timeout for the metadata service of an instance or a container. Such a service is local, and responds at
/// once if it exists.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// The credentials from the selected source, which are fetched on demand and refreshed before they expire.
pub struct Credentials {
    /// A description of the source, for error messages.
    pub name: String,
    is_of_environment: bool,
    is_of_instance: bool,
    env: StaticEnv,
    is_aws: bool,
    http: Http,
    /// The provider for single sign-on. It is kept here because it caches its session between fetches.
    single_sign_on: SSOCredentialProvider,
    /// The cached credentials, and whether the server has rejected them.
    current: Mutex<Option<(Credential, bool)>>,
}

/// Builds the context in which `reqsign` runs. Settings that `reqsign` needs from the profile are passed as
/// environment variables of that context.
fn context(config: &AwsConfig, http: Http) -> Context {
    let mut env = config.env.clone();
    for name in ["ec2_metadata_service_endpoint", "ec2_metadata_service_endpoint_mode"] {
        env.envs.extend(config.get(name).map(|value| (format!("AWS_{}", name.to_uppercase()), value)));
    }
    env.envs.extend(config.config_path.clone().map(|path| ("AWS_CONFIG_FILE".into(), path)));
    Context::new().with_env(env).with_file_read(System).with_crypto(System).with_http_send(http)
}

fn web_identity(role: IamRole, token_file: String) -> WebIdentity {
    let mut provider = WebIdentity::with_config(role.arn, token_file.into()).with_sts_endpoint(role.sts_url);
    if let Some(name) = role.session_name {
        provider = provider.with_role_session_name(name);
    }
    provider
}

fn assume_role(role: IamRole, keys: &Credential, region: String, context: &Context) -> AssumeRole {
    let mut fixed = StaticCredentialProvider::new(&keys.access_key_id, &keys.secret_access_key);
    if let Some(token) = &keys.session_token {
        fixed = fixed.with_session_token(token);
    }
    let signer = Signer::new(context.clone(), fixed, RequestSigner::new("sts", &region));
    let mut provider = AssumeRole::new(role.arn, signer).with_region(region).with_sts_endpoint(role.sts_url);
    if let Some(name) = role.session_name {
        provider = provider.with_role_session_name(name);
    }
    if let Some(id) = role.external_id {
        provider = provider.with_external_id(id);
    }
    if let Some(seconds) = role.duration_s {
        provider = provider.with_duration_seconds(seconds);
    }
    provider
}

fn ask(provider: impl ProvideCredential<Credential = Credential>, context: &Context) -> FetchResult {
    let found = block_on(provider.provide_credential(context))?;
    found.ok_or_else(|| Error::config_invalid("the credentials are missing or incomplete"))
}

type FetchResult = reqsign_core::Result<Credential>;

fn invalid_config(error: anyhow::Error) -> Error {
    Error::config_invalid(render(&error))
}

impl Credentials {
    /// Selects the source of the credentials, without fetching them yet. `is_aws` says whether the bucket is
    /// on AWS.
    pub fn new(config: &AwsConfig, is_aws: bool, http: &Http) -> Result<Credentials> {
        let (source, name) = select(config, is_aws)?;
        Ok(Credentials {
            name,
            is_of_environment: matches!(source, CredentialSource::Environment(_)),
            is_of_instance: matches!(source, CredentialSource::Instance),
            env: config.env.clone(),
            is_aws,
            http: http.clone(),
            single_sign_on: SSOCredentialProvider::new(),
            current: Mutex::new(None),
        })
    }

    /// Records that the server has rejected the cached credentials. Returns whether a new fetch could yield
    /// different credentials, which is not the case for keys from the environment.
    pub fn note_refusal(&self) -> bool {
        if let Some((_, is_refused)) = &mut *self.current.lock() {
            *is_refused = true;
        }
        !self.is_of_environment
    }

    /// Fetches credentials from the source. Reads the configuration files again, because other programs may
    /// rotate the keys in those files.
    fn fetch(&self) -> FetchResult {
        let config = AwsConfig::read(&self.env).map_err(invalid_config)?;
        let (source, name) = select(&config, self.is_aws).map_err(invalid_config)?;
        if name != self.name {
            return Err(Error::config_invalid("it is not configured any more"));
        }
        self.fetch_from(source, &config)
    }

    fn fetch_from(&self, source: CredentialSource, config: &AwsConfig) -> FetchResult {
        let http = match source {
            // Bypass any proxy, which would reach the metadata service of its own machine.
            CredentialSource::Container | CredentialSource::Instance => {
                Http::new(&StaticEnv::default(), None, METADATA_TIMEOUT).map_err(invalid_config)?
            }
            _ => self.http.clone(),
        };
        let context = context(config, http);
        match source {
            CredentialSource::Environment(keys) | CredentialSource::Keys(keys) => Ok(keys),
            CredentialSource::Process(words) => ask(
                ProcessCredentialProvider::new().with_command("credential_process"),
                &context.with_command_execute(Process(words)),
            ),
            CredentialSource::SingleSignOn(profile) => {
                ask(self.single_sign_on.clone().with_profile(profile), &context)
            }
            CredentialSource::WebIdentity(role, token_file) => ask(web_identity(role, token_file), &context),
            CredentialSource::Role(role, source) => {
                let keys = self.fetch_from(*source, config)?;
                let region = config.region().unwrap_or_else(|| DEFAULT_REGION.into());
                let provider = assume_role(role, &keys, region.clone(), &context);
                ask(provider, &context.with_http_send(FormPoster { http: self.http.clone(), keys, region }))
            }
            CredentialSource::Container => ask(ECSCredentialProvider::default(), &context),
            CredentialSource::Instance => ask(IMDSv2CredentialProvider::new(), &context),
        }
    }

    /// Signs a request for `region` by adding headers. Fetches credentials first if necessary.
    pub fn sign(&self, request: &mut Parts, region: &str) -> Result<(), S3Failure> {
        let signer = RequestSigner::new("s3", region);
        let credential = self.get()?;
        let context = Context::new().with_crypto(System);
        let signed = block_on(signer.sign_request(&context, request, Some(&credential), None));
        signed.map_err(|error| io::Error::other(format!("cannot sign a request: {}", explain(&error))).into())
    }

    fn get(&self) -> Result<Credential, S3Failure> {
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
            // The instance role is the last resort. Most likely this machine is not an EC2 instance, and the
            // user forgot to configure credentials.
            None if self.is_of_instance => Err(io::Error::other(format!("{NONE} ({text})")).into()),
            _ if error.is_retryable() => Err(S3Failure::Transient(text)),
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
            S3Failure::Transient(text) => Error::unexpected(text).set_retryable(true),
            S3Failure::Permanent(error) => Error::unexpected(error.to_string()),
        });
        let (head, mut body) = answer?.into_parts();
        let content = body.read_to_vec().map_err(|error| Error::unexpected(error.to_string()))?;
        Ok(Response::from_parts(head, content.into()))
    }
}

/// An HTTP client for `reqsign` that converts an AssumeRole request into a POST with a form, and signs the
/// request again. `reqsign` sends a short request as a GET, which AWS accepts but MinIO does not.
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

/// Gives `reqsign` access to local files and to the hash functions of `ring`.
#[derive(Debug)]
struct System;

impl FileRead for System {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        std::fs::read(path).map_err(|error| Error::unexpected(format!("{path}: {error}")))
    }
}

/// Runs the `credential_process` command of a profile, which is already split into program and arguments.
/// `reqsign` would split the command line by different rules than the AWS CLI.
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
