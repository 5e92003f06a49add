//! Profiles in the files of AWS, and the settings that they and the environment give.
//!
//! Botocore is the reference. The reader of `reqsign` differs from it in what selects the server and the
//! identity, so that crate gets only finished values.
//!
//! These are refused with their reason: a malformed file, a setting with two values, a missing profile or
//! section `services`, `endpoint_url` below `s3` in the profile itself, two different profiles in the
//! environment, `mfa_serial` and `login_session`.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use anyhow::{Context, Result, anyhow, bail};
use reqsign_core::{Env, StaticEnv};

use super::ini::{self, Section};
use crate::error::Reword;

const DEFAULT: &str = "default";

/// Content of both files, and the environment.
pub struct AwsConfig {
    pub env: StaticEnv,
    /// Name of the selected profile.
    pub selected: String,
    /// Whether the environment has named it.
    pub is_named: bool,
    /// Path of the file `config`.
    pub config_path: Option<String>,
    /// Profiles of the file `config`.
    config: BTreeMap<String, Section>,
    /// Profiles of the file `credentials`.
    credentials: BTreeMap<String, Section>,
    /// Sections `services` of the file `config`.
    services: BTreeMap<String, Section>,
}

/// Sections of one profile.
#[derive(Clone, Copy)]
pub struct Profile<'a> {
    pub name: &'a str,
    pub in_config: Option<&'a Section>,
    pub in_credentials: Option<&'a Section>,
}

impl<'a> Profile<'a> {
    /// Whether one of the files has it.
    pub fn exists(self) -> bool {
        self.in_config.or(self.in_credentials).is_some()
    }

    /// Returns a setting unless it is empty. The file `credentials` takes precedence.
    pub fn get(self, name: &str) -> Option<&'a str> {
        let value = self.in_credentials.into_iter().chain(self.in_config).find_map(|found| found.get(name));
        value.map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns a setting of the block `s3`.
    pub fn of_s3(self, name: &str) -> Option<&'a str> {
        ini::nested(self.get("s3")?, name)
    }
}

/// Returns the environment. Variables that are empty count as not set.
pub fn environment() -> StaticEnv {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    StaticEnv { home_dir: std::env::home_dir(), envs: texts.filter(|(_, value)| !value.is_empty()).collect() }
}

/// Whether a switch is on.
pub fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

impl AwsConfig {
    /// Reads the files.
    pub fn read(env: &StaticEnv) -> Result<AwsConfig> {
        let named = match [env.var("AWS_PROFILE"), env.var("AWS_DEFAULT_PROFILE")] {
            // The tools of AWS do not agree on which one counts.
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
        // A mistyped profile could have named the server or the identity.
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

    /// Returns any profile, which need not exist.
    pub fn profile_named<'a>(&'a self, name: &'a str) -> Profile<'a> {
        Profile { name, in_config: self.config.get(name), in_credentials: self.credentials.get(name) }
    }

    /// Returns a setting from its variable, which is `AWS_` and the name in upper case, or from the profile.
    pub fn get(&self, name: &str) -> Option<String> {
        let variable = self.env.var(&format!("AWS_{}", name.to_uppercase()));
        variable.or_else(|| self.profile().get(name).map(str::to_owned))
    }

    /// Whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name).as_deref().is_some_and(is_true)
    }

    /// Returns the region, if one is configured.
    pub fn region(&self) -> Option<String> {
        let variable = self.env.var("AWS_REGION").or_else(|| self.env.var("AWS_DEFAULT_REGION"));
        variable.or_else(|| self.get("region"))
    }

    /// Returns the URL of the service `s3` or `sts`, unless it is that of AWS.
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

/// Returns the path of a file, with `~` and variables replaced: a service manager does not do that.
fn path(env: &StaticEnv, variable: &str, usual_name: &str) -> Result<Option<String>> {
    let path = env.var(variable).map_or(format!("~/.aws/{usual_name}"), |path| with_variables(env, &path));
    match path.strip_prefix("~/") {
        Some(rest) => Ok(env.home_dir.as_ref().map(|home| format!("{}/{rest}", home.display()))),
        None if path.starts_with('~') => Err(anyhow!("{variable}: write the whole path in place of {path}")),
        None => Ok(Some(path)),
    }
}

/// Replaces `$NAME` and `${NAME}` if the variable is set.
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

/// Reads a file. One that is missing is empty, and so is one in a home directory that a service may not see.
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

/// Fails if the environment names a file with credentials that cannot be read.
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
