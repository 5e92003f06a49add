//! Reads the AWS configuration: the profiles in `~/.aws/config` and `~/.aws/credentials`, and the `AWS_*`
//! environment variables that override them.
//!
//! This configuration selects the S3 server to which a backup is sent, and the credentials for that server.
//! If we interpreted it differently from the AWS CLI, a backup could go to the wrong server. So this module
//! follows botocore, the library on which the AWS CLI is built. The crate `reqsign`, which we use to sign
//! requests, can read these files too, but its rules differ. So we read the files here, and pass only the
//! resulting values to `reqsign`.
//!
//! For the same reason, a doubtful configuration is an error with an explanation, and is not silently
//! ignored. Examples are a malformed file, a setting with two different values, a selected profile that does
//! not exist, and an `endpoint_url` in a place where it has no effect.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use anyhow::{Context, Result, anyhow, bail};
use reqsign_core::{Env, StaticEnv};

use super::ini::{self, Section};
use crate::error::Reword;

const DEFAULT: &str = "default";

/// The content of the files `config` and `credentials`, together with the environment.
pub struct AwsConfig {
    pub env: StaticEnv,
    /// Name of the selected profile.
    pub selected: String,
    /// Whether an environment variable has selected the profile, as opposed to the default.
    pub is_named: bool,
    /// Path of the file `config`, unless it depends on a home directory that is unknown.
    pub config_path: Option<String>,
    /// The profiles in the file `config`, by name.
    config: BTreeMap<String, Section>,
    /// The profiles in the file `credentials`, by name.
    credentials: BTreeMap<String, Section>,
    /// The `[services NAME]` sections of the file `config`, by name. They set endpoints for individual
    /// services.
    services: BTreeMap<String, Section>,
}

/// One profile, which can have a section in each of the two files.
#[derive(Clone, Copy)]
pub struct Profile<'a> {
    pub name: &'a str,
    pub in_config: Option<&'a Section>,
    pub in_credentials: Option<&'a Section>,
}

impl<'a> Profile<'a> {
    /// Returns whether at least one of the files has a section for this profile.
    pub fn exists(self) -> bool {
        self.in_config.or(self.in_credentials).is_some()
    }

    /// Returns the setting `name`, unless it is missing or empty. The file `credentials` takes precedence
    /// over `config`.
    pub fn get(self, name: &str) -> Option<&'a str> {
        let value = self.in_credentials.into_iter().chain(self.in_config).find_map(|found| found.get(name));
        value.map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the setting `name` that is nested in the profile's `s3` block.
    pub fn of_s3(self, name: &str) -> Option<&'a str> {
        ini::nested(self.get("s3")?, name)
    }
}

/// Returns the environment of the process. Variables that are empty or not valid UTF-8 are left out.
pub fn environment() -> StaticEnv {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    StaticEnv { home_dir: std::env::home_dir(), envs: texts.filter(|(_, value)| !value.is_empty()).collect() }
}

/// Returns whether the value of a boolean setting is `true`, in any case.
pub fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

impl AwsConfig {
    /// Reads both files, and selects the profile. Fails if a file is malformed, if two variables select
    /// different profiles, or if the selected profile is needed but does not exist.
    pub fn read(env: &StaticEnv) -> Result<AwsConfig> {
        let named = match [env.var("AWS_PROFILE"), env.var("AWS_DEFAULT_PROFILE")] {
            // The AWS tools disagree on which of the two variables takes precedence.
            [Some(one), Some(other)] if one != other => {
                bail!("AWS_PROFILE and AWS_DEFAULT_PROFILE name different profiles: unset one");
            }
            [one, other] => one.or(other),
        };
        let mut config = BTreeMap::new();
        let mut services = BTreeMap::new();
        for (header, section) in sections(env, "AWS_CONFIG_FILE", "config")? {
            match shlex::split(&header).unwrap_or_default().as_slice() {
                [_, name] if header.starts_with("profile") => config.insert(name.clone(), section),
                [_, name] if header.starts_with("services") => services.insert(name.clone(), section),
                _ if header == DEFAULT => config.insert(header, section),
                _ => None,
            };
        }
        let found = AwsConfig {
            env: env.clone(),
            is_named: named.is_some(),
            selected: named.unwrap_or_else(|| DEFAULT.into()),
            config_path: path(env, "AWS_CONFIG_FILE", "config")?,
            config,
            credentials: sections(env, "AWS_SHARED_CREDENTIALS_FILE", "credentials")?.into_iter().collect(),
            services,
        };
        // Refuse a profile that does not exist. Its name may be mistyped, and the intended profile may select
        // the server or the identity. The profile is not needed if the environment gives both.
        let has_server = env.var("AWS_ENDPOINT_URL_S3").or_else(|| env.var("AWS_ENDPOINT_URL")).is_some();
        let is_needed = found.selected != DEFAULT && !(has_server && env.var("AWS_ACCESS_KEY_ID").is_some());
        if is_needed && !found.profile().exists() {
            bail!("the profile {:?} does not exist, or has no credentials", found.selected);
        }
        Ok(found)
    }

    /// Returns the selected profile.
    pub fn profile(&self) -> Profile<'_> {
        self.profile_named(&self.selected)
    }

    /// Returns the profile `name`. If that profile does not exist, the result has no settings.
    pub fn profile_named<'a>(&'a self, name: &'a str) -> Profile<'a> {
        Profile { name, in_config: self.config.get(name), in_credentials: self.credentials.get(name) }
    }

    /// Returns the setting `name` from its environment variable, or else from the selected profile. The
    /// variable is `AWS_` followed by the name in upper case.
    pub fn get(&self, name: &str) -> Option<String> {
        let variable = self.env.var(&format!("AWS_{}", name.to_uppercase()));
        variable.or_else(|| self.profile().get(name).map(str::to_owned))
    }

    /// Returns whether the boolean setting `name` is `true`. See [`AwsConfig::get`].
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name).as_deref().is_some_and(is_true)
    }

    /// Returns the region, if one is configured.
    pub fn region(&self) -> Option<String> {
        let variable = self.env.var("AWS_REGION").or_else(|| self.env.var("AWS_DEFAULT_REGION"));
        variable.or_else(|| self.get("region"))
    }

    /// Returns the configured endpoint URL for `service`, which is `s3` or `sts`. `None` means the standard
    /// endpoint of AWS.
    ///
    /// The URL is the first of `AWS_ENDPOINT_URL_<SERVICE>`, `AWS_ENDPOINT_URL`, the service's entry in the
    /// profile's `services` section, and the profile's `endpoint_url`. So roles are assumed at a general
    /// endpoint too, unless `sts` has its own. `AWS_IGNORE_CONFIGURED_ENDPOINT_URLS` disables all of these.
    ///
    /// Fails if the profile refers to a `services` section that is missing. Also fails if the only
    /// `endpoint_url` is nested below the service's name in the profile itself, where it has no effect.
    pub fn endpoint(&self, service: &str) -> Result<Option<String>> {
        if self.is_on("ignore_configured_endpoint_urls") {
            return Ok(None);
        }
        let own = self.env.var(&format!("AWS_ENDPOINT_URL_{}", service.to_uppercase()));
        if let Some(url) = own.or_else(|| self.env.var("AWS_ENDPOINT_URL")) {
            return Ok(Some(url));
        }
        let profile = self.profile();
        let url = self.endpoint_in_services(service)?.or(profile.get("endpoint_url"));
        if url.is_none() && profile.get(service).is_some_and(|block| block.contains("endpoint_url")) {
            bail!(
                "the profile {:?} has endpoint_url below {service}, where it has no effect. Move it into the \
                 profile itself, or into a section [services NAME]",
                profile.name
            );
        }
        Ok(url.map(str::to_owned))
    }

    fn endpoint_in_services(&self, service: &str) -> Result<Option<&str>> {
        let Some(name) = self.profile().get("services") else { return Ok(None) };
        let section = self.services.get(name).filter(|section| !section.is_empty()).with_context(|| {
            format!("the profile {:?} needs the section [services {name}], which is missing", self.selected)
        })?;
        match section.get(service) {
            None => Ok(None),
            Some(block) if block.starts_with('\n') => {
                Ok(ini::nested(block, "endpoint_url").filter(|url| !url.is_empty()))
            }
            Some(_) => Err(anyhow!("in [services {name}], indented lines must follow \"{service} =\"")),
        }
    }
}

/// Returns the path of a configuration file: the value of `variable`, or else `~/.aws/<usual_name>`. Expands
/// `~` and environment variables, because a service manager such as systemd does not expand them. Returns
/// `None` if the home directory is needed but unknown.
fn path(env: &StaticEnv, variable: &str, usual_name: &str) -> Result<Option<String>> {
    let path = env.var(variable).map_or(format!("~/.aws/{usual_name}"), |path| with_variables(env, &path));
    match path.strip_prefix("~/") {
        Some(rest) => Ok(env.home_dir.as_ref().map(|home| format!("{}/{rest}", home.display()))),
        None if path.starts_with('~') => Err(anyhow!("{variable}: write the whole path in place of {path}")),
        None => Ok(Some(path)),
    }
}

/// Expands `$NAME` and `${NAME}` in `text`. A variable that is not set stays as written.
fn with_variables(env: &StaticEnv, text: &str) -> String {
    let mut parts = text.split('$');
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len());
        let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (name, rest) = braced.unwrap_or(part.split_at(end));
        replaced += &env.var(name).map_or(format!("${part}"), |value| value + rest);
    }
    replaced
}

/// Reads and parses a configuration file. A missing file counts as empty. So does a default file that may not
/// be read, because a system service often has no access to its home directory.
fn sections(env: &StaticEnv, variable: &str, usual_name: &str) -> Result<Vec<(String, Section)>> {
    let Some(path) = path(env, variable, usual_name)? else { return Ok(Vec::new()) };
    let is_named = env.var(variable).is_some();
    let parsed = match std::fs::read_to_string(&path) {
        Ok(text) => ini::parse(&text),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(anyhow!("it is not UTF-8")),
        Err(error) if error.kind() == ErrorKind::PermissionDenied && is_named => Err(error.into()),
        Err(_) => Ok(Vec::new()),
    };
    parsed.reword(|problem| {
        format!(
            "{path}: {problem}. Check ~/.aws, or the files that AWS_CONFIG_FILE and \
             AWS_SHARED_CREDENTIALS_FILE name"
        )
    })
}

/// Fails if `AWS_SHARED_CREDENTIALS_FILE` names a file that cannot be read.
pub fn check_credentials_file(env: &StaticEnv) -> Result<()> {
    let variable = "AWS_SHARED_CREDENTIALS_FILE";
    match path(env, variable, "credentials")? {
        Some(path) if env.var(variable).is_some() => {
            std::fs::read(&path).map(drop).with_context(|| format!("{variable}: {path}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
#[path = "profile_test.rs"]
mod tests;
