//! Chooses where the credentials for S3 come from, by the same rules as the AWS CLI.
//!
//! Users expect a backup to act as the same AWS identity as their other tools. [`select`] therefore takes the
//! first of these sources that is configured:
//!
//! 1. Access keys in environment variables.
//! 2. A web identity token in `AWS_WEB_IDENTITY_TOKEN_FILE`, as Kubernetes provides it.
//! 3. The selected profile of the AWS configuration files. A profile can specify a role to assume, single
//!    sign-on, access keys, or a command that prints credentials.
//! 4. The role of the container, as in ECS.
//! 5. The role of the EC2 instance.
//!
//! Sources 2 and 3 swap places if the profile specifies a role to assume, or if the user has selected the
//! profile explicitly with `AWS_PROFILE`.
//!
//! If the chosen source fails, the user sees its error, and no later source is tried. Otherwise a mistake in
//! the configuration could make the backup silently run as a different identity. The default chain
//! of the crate `reqsign` does try later sources, so it is not used (`docs/internals/decisions.md`, D12).
//!
//! This module only reads the configuration. The module `credentials` fetches the credentials, and refreshes
//! them before they expire.

use anyhow::{Context, Result, anyhow, bail};
use reqsign_aws_v4::Credential;
use reqsign_core::Env;

use super::ini::Section;
use super::profile::{AwsConfig, Profile, check_credentials_file, is_true};
use crate::error::render;

/// The error message for the case that no source of credentials is configured.
pub const NONE: &str = "there are no credentials. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, name a \
    file with them in AWS_SHARED_CREDENTIALS_FILE, or name a profile in AWS_PROFILE";
/// Maximum length of a chain of roles in which each role is assumed with the credentials of the next. A
/// longer chain is reported as a cycle.
const ROLES_MAX: usize = 16;

/// A source of AWS credentials.
#[derive(Debug)]
pub enum CredentialSource {
    /// Access keys from environment variables.
    Environment(Credential),
    /// Access keys from a configuration file.
    Keys(Credential),
    /// A command that prints credentials: the program and its arguments.
    Process(Vec<String>),
    /// Single sign-on, as configured in the profile with this name.
    SingleSignOn(String),
    /// A role that is assumed with the web identity token in this file.
    WebIdentity(IamRole, String),
    /// A role that is assumed with the credentials from another source.
    Role(IamRole, Box<CredentialSource>),
    Container,
    Instance,
}

/// The parameters for assuming an IAM role.
#[derive(Debug)]
pub struct IamRole {
    pub arn: String,
    pub session_name: Option<String>,
    pub external_id: Option<String>,
    pub duration_s: Option<u32>,
    /// URL of the Security Token Service (STS) that issues the role's credentials.
    pub sts_url: String,
}

/// Returns the source that the configuration selects, and a description of that source for error messages.
///
/// The role of the instance is used only if the bucket is on AWS (`is_aws`) or a metadata endpoint is
/// configured. Outside AWS, nobody knows who responds at the usual address of the metadata service.
/// `AWS_EC2_METADATA_DISABLED=true` turns that source off.
pub fn select(config: &AwsConfig, is_aws: bool) -> Result<(CredentialSource, String)> {
    let env = &config.env;
    if let Some(keys) = of_environment(config)? {
        return Ok((keys, "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN".into()));
    }
    let profile = config.profile();
    let of_profile = of_profile(config, profile, 0);
    let is_first = match &of_profile {
        Ok(None) => false,
        Ok(Some(CredentialSource::Role(..))) => true,
        _ => config.is_named,
    };
    if !is_first && let Some(token_file) = env.var("AWS_WEB_IDENTITY_TOKEN_FILE") {
        let arn = config.get("role_arn").context("the environment variable AWS_ROLE_ARN is not set")?;
        let role = IamRole { session_name: config.get("role_session_name"), ..role(config, profile, &arn)? };
        return Ok((CredentialSource::WebIdentity(role, token_file), "the web identity".into()));
    }
    if let Some(source) = of_profile? {
        return Ok((source, format!("the profile {:?}", profile.name)));
    }
    check_credentials_file(env)?;
    let containers = ["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI"];
    if containers.iter().any(|name| env.var(name).is_some()) {
        return Ok((CredentialSource::Container, "the role of the container".into()));
    }
    let is_disabled = env.var("AWS_EC2_METADATA_DISABLED").as_deref().is_some_and(is_true);
    if is_disabled || !is_aws && config.get("ec2_metadata_service_endpoint").is_none() {
        bail!(NONE);
    }
    Ok((CredentialSource::Instance, "the role of the instance".into()))
}

fn of_environment(config: &AwsConfig) -> Result<Option<CredentialSource>> {
    let get = |name| config.env.var(name);
    let missing = |name| Err(anyhow!("the environment variable {name} is not set"));
    match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY")) {
        (None, None) => Ok(None),
        (None, Some(_)) => missing("AWS_ACCESS_KEY_ID"),
        (Some(_), None) => missing("AWS_SECRET_ACCESS_KEY"),
        (Some(access_key_id), Some(secret_access_key)) => {
            let session_token = get("AWS_SECURITY_TOKEN").or_else(|| get("AWS_SESSION_TOKEN"));
            let keys = Credential { access_key_id, secret_access_key, session_token, expires_in: None };
            Ok(Some(CredentialSource::Environment(keys)))
        }
    }
}

/// Returns the source that `profile` configures, if any. `depth` is the number of `source_profile` references
/// that led to this profile.
///
/// Fails for a profile that needs `mfa_serial` or `login_session`, which are not supported.
fn of_profile(config: &AwsConfig, profile: Profile, depth: usize) -> Result<Option<CredentialSource>> {
    let wrong = |what: &str| anyhow!("the profile {:?} {what}", profile.name);
    let has = |name| profile.get(name).is_some();
    if let Some(token_file) = profile.get("web_identity_token_file") {
        let arn = profile.get("role_arn").map(str::to_owned).or_else(|| config.env.var("AWS_ROLE_ARN"));
        let arn = arn.ok_or_else(|| wrong("has web_identity_token_file without role_arn"))?;
        return Ok(Some(CredentialSource::WebIdentity(role(config, profile, &arn)?, token_file.into())));
    }
    // In a source profile, keys take precedence over a role. This allows a profile to name itself as its
    // `source_profile`.
    if let Some(arn) = profile.get("role_arn")
        && (depth == 0 || !has("aws_access_key_id"))
    {
        let source = source_of_role(config, profile, depth)?;
        return Ok(Some(CredentialSource::Role(role(config, profile, arn)?, Box::new(source))));
    }
    if has("sso_account_id") || has("sso_role_name") {
        return Ok(Some(CredentialSource::SingleSignOn(profile.name.into())));
    }
    if let Some(keys) = keys(profile.in_credentials).map_err(|error| wrong(&render(&error)))? {
        return Ok(Some(keys));
    }
    if has("login_session") {
        return Err(wrong("has login_session, which is not supported: use credential_process"));
    }
    if let Some(command) = profile.get("credential_process") {
        let words = shlex::split(command).filter(|words| !words.is_empty());
        return Ok(Some(CredentialSource::Process(
            words.ok_or_else(|| wrong("has a malformed credential_process"))?,
        )));
    }
    keys(profile.in_config).map_err(|error| wrong(&render(&error)))
}

fn source_of_role(config: &AwsConfig, profile: Profile, depth: usize) -> Result<CredentialSource> {
    let wrong = |what: &str| anyhow!("the profile {:?} {what}", profile.name);
    if profile.get("mfa_serial").is_some() {
        return Err(wrong(
            "has mfa_serial, which is not supported, because a backup cannot prompt for an MFA code",
        ));
    }
    match (profile.get("source_profile"), profile.get("credential_source")) {
        (Some(_), None) if depth == ROLES_MAX => Err(wrong("is in a circle of source_profile")),
        (Some(name), None) => of_profile(config, config.profile_named(name), depth + 1)?
            .ok_or_else(|| wrong(&format!("has the source_profile {name:?}, which has no credentials"))),
        (None, Some(name)) => match &*name.to_lowercase() {
            "ecscontainer" => Ok(CredentialSource::Container),
            "ec2instancemetadata" => Ok(CredentialSource::Instance),
            "environment" => of_environment(config)?.context(NONE),
            _ => Err(wrong("has an unknown credential_source")),
        },
        _ => Err(wrong("has role_arn, which needs either source_profile or credential_source")),
    }
}

/// Returns the access keys in one section of one file. The parts of a key pair are never combined from both
/// files.
fn keys(section: Option<&Section>) -> Result<Option<CredentialSource>> {
    let get = |name| section?.get(name).filter(|value| !value.is_empty()).cloned();
    let Some(access_key_id) = get("aws_access_key_id") else { return Ok(None) };
    let secret_access_key =
        get("aws_secret_access_key").context("has aws_access_key_id without aws_secret_access_key")?;
    let session_token = get("aws_security_token").or_else(|| get("aws_session_token"));
    Ok(Some(CredentialSource::Keys(Credential {
        access_key_id,
        secret_access_key,
        session_token,
        expires_in: None,
    })))
}

fn role(config: &AwsConfig, profile: Profile, arn: &str) -> Result<IamRole> {
    let session_name = profile.get("role_session_name").map(str::to_owned);
    Ok(IamRole {
        arn: arn.into(),
        session_name: session_name.or_else(|| config.env.var("AWS_ROLE_SESSION_NAME")),
        external_id: profile.get("external_id").map(str::to_owned),
        duration_s: profile.get("duration_seconds").and_then(|seconds| seconds.parse().ok()),
        sts_url: config.endpoint("sts")?.unwrap_or_else(|| sts_of_aws(config)),
    })
}

fn sts_of_aws(config: &AwsConfig) -> String {
    let Some(region) = config.region() else { return "https://sts.amazonaws.com".into() };
    let is_dual_stack = config.is_on("use_dualstack_endpoint");
    // In the AWS GovCloud regions, the ordinary host name is already the FIPS endpoint.
    let is_fips = config.is_on("use_fips_endpoint") && (is_dual_stack || !region.starts_with("us-gov-"));
    let service = if is_fips { "sts-fips" } else { "sts" };
    let domain = match (region.starts_with("cn-"), is_dual_stack) {
        (false, false) => "amazonaws.com",
        (false, true) => "api.aws",
        (true, false) => "amazonaws.com.cn",
        (true, true) => "api.amazonwebservices.com.cn",
    };
    format!("https://{service}.{region}.{domain}")
}

#[cfg(test)]
mod tests {
    use reqsign_core::StaticEnv;

    use super::*;

    fn selected(variables: &[(&str, &str)], is_aws: bool) -> Result<CredentialSource> {
        let envs = variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        select(&AwsConfig::read(&StaticEnv { home_dir: None, envs })?, is_aws).map(|(source, _)| source)
    }

    #[test]
    fn the_role_of_the_instance_is_the_last_choice_and_only_for_aws() {
        let id = ("AWS_ACCESS_KEY_ID", "a");
        let secret = ("AWS_SECRET_ACCESS_KEY", "b");
        assert!(matches!(selected(&[], true), Ok(CredentialSource::Instance)));
        assert_eq!(render(&selected(&[], false).unwrap_err()), NONE);
        assert_eq!(render(&selected(&[("AWS_EC2_METADATA_DISABLED", "True")], true).unwrap_err()), NONE);
        assert!(matches!(selected(&[id, secret], true), Ok(CredentialSource::Environment(_))));
        let token = ("AWS_WEB_IDENTITY_TOKEN_FILE", "token");
        for mistake in [id, secret, token, ("AWS_PROFILE", "typo"), ("AWS_SHARED_CREDENTIALS_FILE", "/none")]
        {
            assert!(selected(&[mistake], true).is_err_and(|text| render(&text) != NONE), "{mistake:?}");
        }
    }
}
