//! Implements `dqlite certificate`, which creates the TLS certificates of a cluster and of its clients.
//!
//! With TLS, nodes and clients authenticate each other by certificates. This command saves the operator from
//! setting up a certificate authority with OpenSSL. `dqlite certificate cluster` creates one self-signed
//! certificate and its key, which all nodes share. `dqlite certificate client NAME` then uses that key to
//! sign a certificate for one client. All new keys are ECDSA keys on the curve P-256.
//!
//! | | cluster certificate | client certificate |
//! |---|---|---|
//! | signed by | itself | the cluster certificate |
//! | may act as | TLS server, TLS client, certificate authority | TLS client |
//! | DNS names | those given with `--name` | the first name of the cluster certificate, then `NAME` |
//!
//! A client certificate repeats the cluster's name for the sake of go-dqlite, Canonical's Go client.
//! go-dqlite takes the first DNS name from its own certificate, and expects to find that name in the server's
//! certificate.
//!
//! A client certificate contains no access rights. The nodes look up the rights of `NAME` in their `--allow`
//! options, or in a text file beside their certificate (`cluster.rights`).
//!
//! # Submodules
//!
//! * `authority` reads the cluster certificate and its key, and signs client certificates.
//! * `rights_entry` looks up a client in `cluster.rights`, or adds the client there.
//! * `key_pair_files` writes a new certificate and its key to the disk.

mod authority;
mod key_pair_files;
mod rights_entry;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::builder::{PathBufValueParser, TypedValueParser};
use dqlite::Rights;
use dqlite::tooling::rights::Right;
use dqlite::tooling::units::duration_in;
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use serde::Serialize;
use tokio_rustls::rustls::pki_types::DnsName;

use crate::error::render;
use crate::interruption::uninterrupted;
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::subcommand::{Properties, Subcommand};
use authority::Authority;
use key_pair_files::KeyPairFiles;
use rights_entry::RightsEntry;

/// How far the start of a new certificate's validity lies in the past, in seconds. A machine whose clock is
/// behind would otherwise reject the certificate as not yet valid.
const BACKDATED_S: i64 = 3600;
/// The maximum length of a common name (CN) that X.509 allows.
const COMMON_NAME_LEN_MAX: usize = 64;

/// Creates a TLS certificate for a cluster or for a client
///
/// The command writes two files: a certificate and its private key. The key file is readable only by its
/// owner. The command never overwrites an existing certificate or key.
///
/// Example: dqlite certificate cluster
#[derive(clap::Args)]
pub struct CertificateArguments {
    #[command(subcommand)]
    kind: CertificateKind,
}

#[derive(clap::Subcommand)]
enum CertificateKind {
    Cluster(ClusterCertificateArguments),
    Client(ClientCertificateArguments),
}

/// Creates the TLS certificate and private key that all nodes of a cluster share
///
/// The command writes the files cluster.crt and cluster.key. Copy both files to every node, and pass them to
/// `dqlite serve` with --cert and --key. The files also work with go-dqlite. Keep the key secret, because
/// anyone who has both files has full access to the cluster.
///
/// Example: dqlite certificate cluster
#[derive(clap::Args)]
struct ClusterCertificateArguments {
    /// DNS names and IP addresses to write into the certificate, separated by commas. One DNS name is
    /// normally enough, and that name need not exist in DNS. Add the nodes' real names or IP addresses if a
    /// client checks the certificate against the address that it connects to
    #[arg(long, value_name = "NAME,...", default_value = "dqlite", value_delimiter = ',')]
    #[arg(value_parser = name_or_address)]
    name: Vec<String>,
    /// Time until the certificate expires, for example 90d. A number without a unit means days
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = days)]
    valid_for: Duration,
    /// Write the certificate to PATH.crt and the private key to PATH.key
    #[arg(long, value_name = "PATH", default_value = "cluster", value_parser = stem())]
    out: PathBuf,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Creates a TLS certificate for one client, signed with the cluster's private key
///
/// The command writes the files NAME.crt and NAME.key, where NAME is the name that you give the client. The
/// certificate contains that name, but no access rights. Each node looks up the client's rights by name,
/// either in its --allow options or in the file cluster.rights, which is in the same directory as the
/// cluster's certificate.
///
/// Example: dqlite certificate client shop --database shop
#[derive(clap::Args)]
struct ClientCertificateArguments {
    /// Name that identifies the client to the nodes, for example "reports". Like a DNS name, it may contain
    /// letters, digits, hyphens and dots
    #[arg(value_parser = name)]
    name: String,
    /// Give the client access to these databases only. In a database name, `*` matches any text. The command
    /// records the permission in the file cluster.rights, next to the cluster's certificate. Copy that file
    /// to every node; the nodes read it without a restart
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = pattern)]
    database: Vec<String>,
    /// Access level of the client. Each level includes the previous ones: dump (take backups), read-only (run
    /// queries), read-write (write as a SQL client), write-pages (write through a link file or a mount), and
    /// admin (administer the cluster). The default is write-pages with --database, and read-only otherwise.
    /// The nodes look up the level in their own settings, not in the certificate, so the command prints how
    /// to configure the nodes
    #[arg(long, value_name = "RIGHTS", value_parser = str::parse::<Right>)]
    rights: Option<Right>,
    /// File with the cluster's certificate, as created by `dqlite certificate cluster`. If the file contains
    /// several certificates, the new client will trust all of them
    #[arg(short = 'c', long = "cert", value_name = "FILE", default_value = "cluster.crt")]
    certificate: PathBuf,
    /// File with the cluster's private key, which is used to sign the new certificate
    #[arg(short = 'k', long, value_name = "FILE", default_value = "cluster.key")]
    key: PathBuf,
    /// Time until the client's certificate expires, for example 90d. A number without a unit means days. The
    /// client's certificate never lasts longer than the cluster's certificate
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = days)]
    valid_for: Duration,
    /// Write the certificate to PATH.crt and the private key to PATH.key. By default, PATH is the name of the
    /// client
    #[arg(long, value_name = "PATH", value_parser = stem())]
    out: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Describes the files that the command has written. With `--json`, this struct is the output.
#[derive(Serialize)]
struct IssuedCertificate {
    certificate: String,
    key: String,
    expires: String,
    /// For a client certificate, the text `NAME=RIGHTS` that grants the client its rights, in the syntax of
    /// `dqlite serve --allow`.
    allow: Option<String>,
    /// The path of the rights file, if that file contains `allow` as a line. The nodes then need no `--allow`
    /// option.
    #[serde(skip_serializing_if = "Option::is_none")]
    rights_file: Option<String>,
}

fn name(text: &str) -> Result<String> {
    if DnsName::try_from(text).is_err() || text.ends_with('.') {
        bail!("expected a DNS name: letters, digits, hyphens and dots, as in reports");
    }
    Ok(text.to_ascii_lowercase())
}

fn name_or_address(text: &str) -> Result<String> {
    if text.parse::<IpAddr>().is_ok() { Ok(text.to_owned()) } else { name(text) }
}

/// Validates one value of `--database`: a database name in which `*` matches any text.
fn pattern(text: &str) -> Result<String> {
    // In the syntax of `Rights`, whitespace separates rights. The word after a space would grant an
    // additional right.
    if text.contains(|sign: char| sign.is_ascii_whitespace()) {
        bail!("put no space after a comma, and write one in a name as %20");
    }
    format!("dump:{text}").parse::<Rights>().map_err(anyhow::Error::msg)?;
    Ok(text.to_owned())
}

/// Returns the parser of `--out`. The parser removes an extension `.crt` or `.key`, so `--out app`,
/// `--out app.crt` and `--out app.key` all name the same two files.
fn stem() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| match path.extension().and_then(|ending| ending.to_str()) {
        Some("crt" | "key") if !path.to_string_lossy().ends_with('/') => path.with_extension(""),
        _ => path,
    })
}

fn days(text: &str) -> Result<Duration> {
    let duration = duration_in(text, Duration::from_secs(24 * 3600)).map_err(anyhow::Error::msg)?;
    if duration.as_secs() == 0 { Err(anyhow!("it must be at least 1s")) } else { Ok(duration) }
}

impl Subcommand for CertificateArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default()
    }
}

/// Creates the requested certificate and its key, and prints where to install them.
pub fn run(arguments: &CertificateArguments) -> CommandOutcome {
    let now_s = Timestamp::now().as_second();
    let (made, json) = match &arguments.kind {
        CertificateKind::Cluster(arguments) => (cluster(arguments, now_s), arguments.json),
        CertificateKind::Client(arguments) => (client(arguments, now_s), arguments.json),
    };
    match made {
        Ok(made) if json => print_json(&made),
        Ok(IssuedCertificate { certificate, key, expires, allow, rights_file }) => {
            let certificate = printable(&certificate);
            let key = printable(&key);
            println!("Wrote {certificate} and {key}, valid until {expires}.");
            match (allow, rights_file.as_deref().map(printable)) {
                (None, _) => println!("Give both to every node, with --cert {certificate} --key {key}"),
                (Some(allow), None) => {
                    println!("Give both to the client, and start every node with --allow {allow}")
                }
                (Some(allow), Some(file)) => {
                    println!("Give both to the client. Its rights are in {file}: {}", printable(&allow));
                    println!(
                        "These rights apply to every certificate with this name, and override any --allow \
                         for it."
                    );
                    println!(
                        "Copy the rights file to every node, next to the node's certificate (cluster.rights \
                         for cluster.crt). The nodes read the file without a restart."
                    );
                }
            }
        }
        Err(problem) => return failed(json, &printable(&render(&problem))),
    }
    CommandOutcome::Good
}

/// Creates and stores the self-signed certificate that all nodes share.
fn cluster(arguments: &ClusterCertificateArguments, now_s: i64) -> Result<IssuedCertificate> {
    let first = arguments.name.iter().find(|name| name.parse::<IpAddr>().is_err());
    let first = first.context("go-dqlite needs a DNS name in the certificate: add --name dqlite")?;
    let end_s = now_s.saturating_add_unsigned(arguments.valid_for.as_secs());
    let mut params = parameters(first, arguments.name.clone(), now_s, end_s)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages.push(KeyUsagePurpose::KeyCertSign);
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_sign)?;
    let certificate = params.self_signed(&key).map_err(cannot_sign)?;
    uninterrupted(|| store(&KeyPairFiles::at(&arguments.out)?, &certificate.pem(), &key, end_s))
}

/// Creates and stores a client certificate. With `--database`, also adds the client to the rights file,
/// unless the client is listed already. If that addition fails, the new certificate and key are removed
/// again.
fn client(arguments: &ClientCertificateArguments, now_s: i64) -> Result<IssuedCertificate> {
    let name = &arguments.name;
    let rights = arguments.rights()?;
    let authority = Authority::read(&arguments.certificate, &arguments.key, now_s)?;
    // Every client certificate also contains the first name of the cluster certificate. Rights granted to
    // that name would therefore go to all clients.
    if authority.names.iter().any(|own| own.eq_ignore_ascii_case(name)) {
        bail!("{name} is a name of the cluster itself: choose another one for the client");
    }
    let names_rights = arguments.rights.is_some() || !arguments.database.is_empty();
    let mut listing = RightsEntry::find(&arguments.certificate, name, names_rights.then_some(&rights))?;
    if listing.is_none() && !arguments.database.is_empty() {
        listing = Some(RightsEntry::prepare(&arguments.certificate, name, rights.clone())?);
    }
    let names = authority.names.first().into_iter().chain([name]).cloned().collect();
    let end_s = now_s.saturating_add_unsigned(arguments.valid_for.as_secs()).min(authority.end_s);
    let mut params = parameters(name, names, now_s, end_s)?;
    // Make the subject differ from the subject of the cluster certificate. A certificate whose subject equals
    // its issuer would be treated as self-signed.
    params.distinguished_name.push(DnType::OrganizationalUnitName, "dqlite clients");
    params.is_ca = IsCa::ExplicitNoCa;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_sign)?;
    let chain = authority.sign(params, &key)?;
    let pair = KeyPairFiles::at(arguments.out.as_deref().unwrap_or(name.as_ref()))?;
    let made = uninterrupted(|| -> Result<IssuedCertificate> {
        let made = store(&pair, &chain, &key, end_s)?;
        if let Some(listing) = &listing
            && let Err(error) = listing.append()
        {
            pair.remove();
            return Err(error);
        }
        Ok(made)
    })?;
    let rights_file = listing.as_ref().map(|listing| listing.path.display().to_string());
    let rights = listing.map_or(rights, |listing| listing.rights);
    Ok(IssuedCertificate { allow: Some(format!("{name}={rights}")), rights_file, ..made })
}

impl ClientCertificateArguments {
    fn rights(&self) -> Result<Rights> {
        if self.database.is_empty() {
            return self
                .rights
                .unwrap_or(Right::ReadOnly)
                .name()
                .parse::<Rights>()
                .map_err(anyhow::Error::msg);
        }
        let rights =
            format!("{}:{}", self.rights.unwrap_or(Right::WritePages).name(), self.database.join(","));
        rights.parse::<Rights>().map_err(anyhow::Error::msg)
    }
}

/// Returns the parameters that cluster and client certificates have in common. `owner` becomes the common
/// name, and `names` become the subject alternative names. The times are Unix times in seconds.
fn parameters(owner: &str, names: Vec<String>, now_s: i64, end_s: i64) -> Result<CertificateParams> {
    let moment = |unix_s: i64| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s.max(0).unsigned_abs());
    let mut params = CertificateParams::new(names).map_err(cannot_sign)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, owner.get(..COMMON_NAME_LEN_MAX).unwrap_or(owner));
    params.not_before = moment(now_s - BACKDATED_S);
    params.not_after = moment(end_s);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn store(pair: &KeyPairFiles, certificates: &str, key: &KeyPair, end_s: i64) -> Result<IssuedCertificate> {
    let expires = Timestamp::from_second(end_s)?.to_string();
    pair.create(certificates, &key.serialize_pem())?;
    let [certificate, key] = [&pair.certificate, &pair.key].map(|path| path.display().to_string());
    Ok(IssuedCertificate { certificate, key, expires, allow: None, rights_file: None })
}

fn cannot_sign(error: rcgen::Error) -> anyhow::Error {
    anyhow!(error).context("cannot make the certificate")
}
