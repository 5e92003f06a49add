//! Implements `dqlite recover`, which revives a cluster that has permanently lost its quorum.
//!
//! Raft needs a quorum to change the membership, so the surviving servers can never remove the lost servers
//! by themselves. Instead, the operator stops the survivors, and passes their data directories and a new list
//! of servers to this command. The command then proceeds as follows:
//!
//! 1. It reads all directories, and refuses to continue if the log in one of them is corrupt, because that
//!    log might be the newest.
//! 2. It chooses the directory with the newest log: the log that contains the highest term. If several logs
//!    contain that term, the log with the highest last index wins.
//! 3. It prints the plan and asks for confirmation.
//! 4. It appends the new list to the chosen log as a configuration entry. The other directories stay
//!    unchanged.
//! 5. It prints shell commands that give each server of the new list a copy of the chosen directory.
//!
//! # Can transactions be lost?
//!
//! A committed entry is stored on a majority of the voters. If the operator supplies the directories of at
//! least half of the voters, then every majority includes one of those voters, so at least one supplied log
//! has the entry. By the same argument as in a Raft election, the newest supplied log then has the entry too.
//! With fewer directories, the plan warns that transactions may be lost.
//!
//! The argument requires that each directory still holds every entry that its server has acknowledged. So a
//! directory does not count toward the half if its server may have lost entries, for example because the last
//! log file is missing.
//!
//! For example, a cluster has the voters S1 to S5, and the disks of S1, S2 and S3 are destroyed. The log of
//! S4 ends at index 510 in term 7, and the log of S5 ends at index 505 in term 8. The command chooses S5,
//! because of its higher term. It warns of possible loss, because two directories are fewer than half of
//! five: S1, S2 and S3 may have committed an entry that never reached S4 or S5.

use std::io::{IsTerminal, stdin};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::clusters::guess::lists_overlap;
use dqlite::tooling::data_directory::identity::mark_recovered;
use dqlite::tooling::data_directory::{
    self, AutoRecovery, DataDirectory, DirectoryContents, DirectoryInspection, ForcedEntry,
    read_configuration,
};
use dqlite::tooling::data_directory::{Configuration, ConfiguredServer, Index, RaftRole, ServerId, Term};
use serde::Serialize;

use super::advice::{canonical_path, shell_quote_path};
use super::identity::DirectoryIdentity;
use super::report::{print_servers, reason, return_to_owner, servers_json, unreadable};
use super::restart_steps::{self, ServerDirectory};
use super::server_list;
use crate::cluster::json::ServerJson;
use crate::error::{Reword, render};
use crate::output::consent::{self, Consent};
use crate::output::{CommandOutcome, FailureJson, print_json, printable, program_name};
use crate::subcommand::{Properties, Subcommand};

/// Recovers a cluster that has permanently lost its quorum
///
/// Before a recovery, stop all surviving nodes and copy their data directories to one machine. Name each of
/// these directories with --from, and each node that the recovered cluster should have with --server.
/// Transactions that were stored only on the lost nodes cannot be recovered.
///
/// Of the data directories given with --from, the command selects the one with the newest log. It writes the
/// nodes given with --server into that log, and into the directory's files of node ids and addresses
/// (info.yaml and cluster.yaml, or server-info and node-store). Every node must then start from the recovered
/// data, so the command prints shell commands that copy the directory for each of the other nodes.
///
/// You can also use this command to move all nodes of a stopped cluster to new addresses. Give each node's
/// new address in --server.
///
/// Example: dqlite recover --from node2 --server 2@10.0.0.2:9001
#[derive(clap::Args)]
pub struct RecoverArguments {
    /// Data directory of a surviving node, which must be stopped. Repeat the option for every data directory
    /// that you still have
    #[arg(long, value_name = "DIR", required = true)]
    from: Vec<PathBuf>,
    /// Id, address and role of a node that the recovered cluster should have, for example 2@10.0.0.2:9001.
    /// Repeat the option for each node. ROLE is voter (the default), stand-by or spare. `dqlite check` prints
    /// the ids that a data directory has recorded
    #[arg(long = "server", value_name = "ID@ADDRESS[:ROLE]", required = true)]
    #[arg(value_parser = server_list::parse)]
    servers: Vec<ConfiguredServer>,
    /// Choose which of the --from directories to recover from, for example if their logs are equally new. By
    /// default, the command selects the directory with the newest log. The command refuses a directory with
    /// an older log, because transactions would be lost
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Create an independent clone of the cluster, for example as a test environment, instead of a
    /// replacement for the original cluster. Clients, link files and continuous backups that know the
    /// original's cluster id refuse to connect to the clone
    #[arg(long)]
    copy: bool,
    #[command(flatten)]
    consent: Consent,
}

/// One of the operator's data directories, from which the cluster could be recovered.
struct CandidateDirectory {
    directory: PathBuf,
    contents: DirectoryContents,
    identity: DirectoryIdentity,
}

impl CandidateDirectory {
    /// Returns whether the log may lack entries that its server has acknowledged to a leader.
    fn may_lack_entries(&self) -> bool {
        self.contents.has_lost_entries || self.contents.has_amnesia
    }

    /// Returns the key by which logs are compared. As in Raft, the term counts first, and then the last
    /// index.
    ///
    /// The term is the highest one in the log, not the term of the last entry. The two differ after a
    /// recovery by C dqlite, which appends its configuration entry with term 1. An entry that an earlier
    /// recovery has left at the end of the log does not count, because its term would make an outdated log
    /// win.
    fn rank(&self) -> (Term, Index) {
        self.contents.end_before_recovery
    }

    fn shown(&self) -> String {
        let (highest_term, last_index) = self.rank();
        let server = self.identity.server().map_or(String::new(), |own| format!(", node {}", own.id));
        format!("{}: term {highest_term}, last index {last_index}{server}", self.directory.display())
    }

    fn configuration(&self) -> Option<&Configuration> {
        self.contents.configuration.as_ref().map(|(_, configuration)| configuration)
    }

    /// Returns the server in the `new` configuration to which this directory has belonged so far. That is the
    /// server with the id in the directory's identity file, or else the server with the address in that file.
    fn owner<'a>(&self, new: &'a Configuration) -> Option<&'a ConfiguredServer> {
        let own = self.identity.server()?;
        new.get(ServerId(own.id)).or_else(|| new.by_address(&own.address))
    }

    /// Returns the server in the `new` configuration that will use this directory if the directory is chosen.
    /// If the configuration has only one server, that server gets the directory. Otherwise the directory
    /// stays with its [`owner`](Self::owner).
    fn new_owner<'a>(&self, new: &'a Configuration) -> Option<&'a ConfiguredServer> {
        match &new.servers[..] {
            [only] => Some(only),
            _ => self.owner(new),
        }
    }
}

/// A recovery that has passed all checks and is ready to be confirmed. `kept` is the chosen directory, and
/// `configuration` is the new list of servers.
struct RecoveryPlan<'a> {
    candidates: &'a [CandidateDirectory],
    kept: &'a CandidateDirectory,
    configuration: Configuration,
    purpose: Purpose,
}

/// How the recovered cluster relates to the original cluster of the directory.
#[derive(Clone, Copy)]
enum Purpose {
    /// The recovered cluster replaces the original, and the original's clients will accept it.
    Successor,
    /// The recovered cluster is independent (`--copy`), and the original keeps running.
    Copy,
}

impl Subcommand for RecoverArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default().activity("reading the data directory")
    }
}

/// Runs `dqlite recover`. All checks come before the confirmation prompt, so the plan that the operator
/// confirms is exactly the plan that is executed.
pub fn run(arguments: &RecoverArguments) -> CommandOutcome {
    let options = &arguments.consent;
    let wrong_usage = |problem: anyhow::Error| {
        refuse(options, &render(&problem));
        CommandOutcome::Unusable
    };
    let configuration = match server_list::configuration(arguments.servers.clone()) {
        Ok(configuration) => configuration,
        Err(problem) => return wrong_usage(problem),
    };
    let candidates = match candidates(arguments) {
        Ok(candidates) => candidates,
        Err(outcome) => return outcome,
    };
    let kept = match choose(&candidates, arguments.keep.as_deref(), &configuration) {
        Ok(kept) => kept,
        Err(problem) => return refuse(options, &render(&problem)),
    };
    if let Err(problem) = server_list::check_addresses(&configuration, kept.configuration()) {
        return wrong_usage(problem);
    }
    let purpose = if arguments.copy { Purpose::Copy } else { Purpose::Successor };
    let plan = RecoveryPlan { candidates: &candidates, kept, configuration, purpose };
    if !options.json {
        plan.print();
    }
    if !consent::is_given(options, "Write this list of nodes?") {
        plan.print_result(options, None);
        return CommandOutcome::Bad;
    }
    match write(kept, &plan.configuration, purpose) {
        Ok(recovered) => {
            plan.print_result(options, Some(recovered));
            CommandOutcome::Good
        }
        Err(problem) => refuse(options, &render(&problem)),
    }
}

/// Chooses the directory with the newest log. Among equally new logs, prefers the directory of a server that
/// is in the `new` configuration, and then a directory that was recovered before. `wanted` is the operator's
/// choice (`--keep`), which is accepted only if no other log is newer.
///
/// Fails if the directories appear to come from different clusters, because terms and indexes are comparable
/// only within one cluster.
fn choose<'a>(
    candidates: &'a [CandidateDirectory],
    wanted: Option<&Path>,
    new: &Configuration,
) -> Result<&'a CandidateDirectory> {
    if let [_, _, ..] = candidates
        && let Some(second) = candidates.iter().find(|candidate| candidate.identity.split_brain.is_some())
    {
        bail!(
            "{} has a second cluster, whose log cannot be compared with the others. Omit that directory from \
             --from, but do not delete it: it has the only copy of the writes that the second cluster \
             acknowledged",
            second.directory.display()
        );
    }
    let best = candidates.iter().max_by_key(|candidate| {
        (candidate.rank(), candidate.owner(new).is_some(), candidate.contents.last_index)
    });
    let best = best.context("none of the directories holds any data")?;
    let is_foreign = |other: &&CandidateDirectory| {
        best.configuration()
            .zip(other.configuration())
            .is_some_and(|(one, other)| !lists_overlap(one.ids_and_addresses(), other.ids_and_addresses()))
    };
    if let Some(other) = candidates.iter().find(is_foreign) {
        bail!(
            "{} and {} belong to different clusters: their lists have no node in common. Name only the \
             directories of one cluster; '{} check DIR' shows the nodes of each",
            best.directory.display(),
            other.directory.display(),
            crate::output::program_name()
        );
    }
    let Some(wanted) = wanted else { return Ok(best) };
    match candidates.iter().find(|candidate| canonical_path(&candidate.directory) == canonical_path(wanted)) {
        None => Err(anyhow!("the directory of --keep is not one of those after --from")),
        Some(found) if found.rank() < best.rank() => Err(anyhow!(
            "{} is behind {}: the transactions that are only in the second directory would be lost. Omit \
             --keep to recover from the newest log",
            found.shown(),
            best.shown()
        )),
        Some(found) => Ok(found),
    }
}

/// Implements the shell command `.reconfigure`: forces the servers in the file `list`, which has the format
/// of `cluster.yaml`, into the data directory of a stopped node. It asks for confirmation only in a
/// terminal, because the scripts for go-dqlite's shell expect no question.
pub fn reconfigure(directory: &Path, list: &Path) -> Result<()> {
    let in_list = || list.display().to_string();
    list.metadata().with_context(in_list)?;
    let listed = read_configuration(list)?.unwrap_or_default();
    if listed.is_empty() {
        bail!("{} has no nodes", list.display());
    }
    let server = |dqlite::Server { id, address, role }| ConfiguredServer {
        id: ServerId(id),
        address,
        role: role.into(),
    };
    let configuration =
        server_list::configuration(listed.into_iter().map(server).collect()).with_context(in_list)?;
    let shown = directory.display();
    let found = data_directory::inspect(directory).map_err(|error| anyhow!("{shown}: {}", reason(&error)))?;
    let contents = intact(directory, found)?;
    if contents.last_index == Index(0) {
        bail!("{shown} holds no data");
    }
    let identity = DirectoryIdentity::of(directory);
    let kept = CandidateDirectory { directory: directory.to_owned(), contents, identity };
    server_list::check_addresses(&configuration, kept.configuration()).with_context(in_list)?;
    let question = format!(
        "This forces the nodes of {} into {shown}. Commits that only other directories have are then lost. \
         Write this list of nodes?",
        list.display()
    );
    consent::demand(&Consent { yes: !stdin().is_terminal(), json: false }, &question)?;
    write(&kept, &configuration, Purpose::Successor)?;
    if let Some(own) = kept.identity.server() {
        let id = own.id;
        let address = printable(&own.address);
        match kept.new_owner(&configuration) {
            Some(new_owner) if new_owner.id.0 == id && new_owner.address == own.address => {}
            Some(new_owner) => eprintln!(
                "dqlite: {shown} belonged to node {id} at {address}, and now belongs to node {} at {}",
                new_owner.id, new_owner.address
            ),
            None => eprintln!(
                "dqlite: {shown} belongs to node {id} at {address}, which is not in the list: only the \
                 nodes of the list can start with copies of it"
            ),
        }
    }
    Ok(())
}

/// Appends `configuration` to the log of the directory `kept`. Then stores the new list of servers in
/// `recovered.yaml` for the next start, and updates the directory's identity files and server lists.
fn write(kept: &CandidateDirectory, configuration: &Configuration, purpose: Purpose) -> Result<ForcedEntry> {
    let directory = &kept.directory;
    let failed = |error| anyhow!("{}: {}", directory.display(), reason(&error));
    let mut locked = DataDirectory::open(directory).and_then(|directory| directory.lock()).map_err(failed)?;
    let recovered = match purpose {
        Purpose::Successor => locked.recover(configuration, AutoRecovery::Off),
        Purpose::Copy => locked.recover_copy(configuration, AutoRecovery::Off),
    };
    let written = recovered.map_err(failed).and_then(|recovered| {
        let listed = server_list::listed(configuration);
        let own = kept.new_owner(configuration).map(|new_owner| new_owner.id.0);
        mark_recovered(directory, &listed)
            .and_then(|()| {
                kept.identity.forms.iter().try_for_each(|form| form.write(directory, own, &listed))
            })
            .reword(|error| {
                format!(
                    "{error}. The new list of nodes is already in the log. Correct the problem, and run \
                     the command again to finish the recovery"
                )
            })?;
        Ok(recovered)
    });
    return_to_owner(directory);
    written
}

fn refuse(options: &Consent, error: &str) -> CommandOutcome {
    if options.json {
        print_json(&FailureJson { result: "refused", error });
    }
    eprintln!("dqlite: {error}");
    CommandOutcome::Bad
}

/// Reads all directories given with `--from`, and returns those that hold any data. Fails if [`intact`]
/// rejects one of them, because the damaged directory may be the one with the newest log.
fn candidates(arguments: &RecoverArguments) -> Result<Vec<CandidateDirectory>, CommandOutcome> {
    let options = &arguments.consent;
    let mut candidates: Vec<CandidateDirectory> = Vec::new();
    for directory in &arguments.from {
        if candidates
            .iter()
            .any(|candidate| canonical_path(&candidate.directory) == canonical_path(directory))
        {
            return Err(refuse(options, &format!("{} is given twice", directory.display())));
        }
        let found = data_directory::inspect(directory)
            .map_err(|error| unreadable(directory, &error, options.json))?;
        let contents = intact(directory, found).map_err(|problem| refuse(options, &render(&problem)))?;
        if contents.last_index > Index(0) {
            let identity = DirectoryIdentity::of(directory);
            candidates.push(CandidateDirectory { directory: directory.clone(), contents, identity });
        }
    }
    Ok(candidates)
}

/// Returns the contents of an inspected directory. Fails if a node could not load the directory, or would
/// have to set damaged log files aside.
fn intact(directory: &Path, found: DirectoryInspection) -> Result<DirectoryContents> {
    let damage = match found.contents {
        Ok(contents) if contents.set_aside.is_empty() => return Ok(contents),
        Ok(contents) => contents.notes.join("; "),
        Err(error) => reason(&error),
    };
    let shown = directory.display();
    let program = program_name();
    Err(anyhow!("{shown} is damaged: {damage}. First: {program} check {}", shell_quote_path(directory)))
}

impl RecoveryPlan<'_> {
    fn print(&self) {
        let kept = self.kept;
        println!("The directory with the newest log, which is kept:");
        println!("  {}", kept.shown());
        for other in self.candidates.iter().filter(|other| other.directory != kept.directory) {
            println!("Not newer:");
            println!("  {}", other.shown());
            if other.contents.last_index > kept.contents.last_index {
                println!(
                    "    Its entries after index {} were never committed, or were",
                    kept.contents.last_index
                );
                println!("    replaced in a later term. They are dropped.");
            }
        }
        for note in &kept.contents.notes {
            println!("  {note}");
        }
        if let Some((index, old)) = &kept.contents.configuration {
            println!("Nodes until now (log index {index}):");
            print_servers(old);
            // Any `enough` voters (half of all voters, rounded up) overlap with every majority, so their logs
            // together contain every committed entry.
            let voters = old.voters().count();
            let enough = old.voters().count().div_ceil(2);
            let given = self.given_voters(old);
            if given >= enough {
                println!(
                    "With {given} of {voters} voters no acknowledged transaction is lost, if the directories"
                );
                println!("belong to different voters and were not changed since these stopped.");
            } else {
                println!(
                    "LOSS IS POSSIBLE: {given} of {voters} voters are given, {enough} are needed to be sure \
                     of every"
                );
                println!("acknowledged transaction. Add more directories if you have them.");
                for candidate in self.candidates.iter().filter(|candidate| candidate.may_lack_entries()) {
                    let directory = candidate.directory.display();
                    println!("{directory} does not count, because it may have lost acknowledged entries.");
                }
            }
        }
        println!("New list of nodes:");
        print_servers(&self.configuration);
        match self.purpose {
            Purpose::Successor => {
                println!("Clients, links and backups of the cluster will follow the result. If the cluster");
                println!("goes on, and this is a copy for another use, add --copy.");
            }
            Purpose::Copy => {
                println!("The result is a separate cluster. Clients, links and backups that know the id of");
                println!("the original refuse it.");
            }
        }
        for warning in self.warnings() {
            println!("WARNING: {}.", printable(&warning));
        }
    }

    /// Counts the voters of the `old` configuration whose directories the operator has supplied. A directory
    /// without an identity file is assumed to belong to a voter. A directory that may lack entries does not
    /// count, because its log proves nothing about what its server has acknowledged.
    fn given_voters(&self, old: &Configuration) -> usize {
        let complete = || self.candidates.iter().filter(|candidate| !candidate.may_lack_entries());
        let owners = || complete().map(|candidate| candidate.identity.server());
        let named = old.voters().filter(|voter| owners().flatten().any(|own| own.id == voter.id.0));
        (named.count() + owners().filter(Option::is_none).count()).min(old.voters().count())
    }

    /// Returns warnings about input that is allowed but is often a mistake: directories that may come from
    /// different clusters, and new voters for which no directory was supplied.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_member = |one: &CandidateDirectory, other: &CandidateDirectory| {
            let known = one.identity.server().zip(other.configuration());
            known.is_none_or(|(own, configuration)| configuration.contains(ServerId(own.id)))
        };
        for other in self.candidates.iter().filter(|other| other.directory != self.kept.directory) {
            if !is_member(other, self.kept) || !is_member(self.kept, other) {
                let one = self.kept.directory.display();
                let other = other.directory.display();
                warnings.push(format!("{one} and {other} may belong to different clusters"));
            }
        }
        if self.candidates.iter().all(|candidate| candidate.identity.own.is_some()) {
            for server in &self.configuration.servers {
                let is_own =
                    |candidate: &CandidateDirectory| candidate.owner(&self.configuration) == Some(server);
                if server.role == RaftRole::Voter && !self.candidates.iter().any(is_own) {
                    warnings.push(format!(
                        "no directory of the voter {} at {} was given. If that node is lost, leave it out: \
                         a leader needs more than half of the voters",
                        server.id, server.address
                    ));
                }
            }
        }
        warnings
    }

    /// Returns the supplied directory that belongs to `server`, a member of the new configuration. If there
    /// is none, but `server` will take over the chosen directory, returns the chosen directory.
    fn old_directory(&self, server: &ConfiguredServer) -> Option<&Path> {
        let kept = self.kept;
        let new = &self.configuration;
        let owned = [kept].into_iter().chain(self.candidates).find(|other| other.owner(new) == Some(server));
        let inherited = (kept.new_owner(new) == Some(server)).then_some(kept);
        owned.or(inherited).map(|candidate| &*candidate.directory)
    }

    fn places(&self) -> Vec<ServerDirectory> {
        let CandidateDirectory { directory, identity, .. } = self.kept;
        let place =
            |server| ServerDirectory::of(server, directory, &identity.forms, self.old_directory(server));
        self.configuration.servers.iter().map(place).collect()
    }

    /// Prints the final result. `recovered` is the position of the new configuration entry, or `None` if the
    /// operator has not confirmed the plan and nothing was written.
    fn print_result(&self, options: &Consent, recovered: Option<ForcedEntry>) {
        if options.json {
            print_json(&RecoveryReport {
                result: if recovered.is_some() { "recovered" } else { "planned" },
                keep: self.kept.directory.display().to_string(),
                directories: self.candidates.iter().map(DirectoryJson::of).collect(),
                servers: servers_json(&self.configuration),
                index: recovered.map(|recovered| recovered.index.0),
                term: recovered.map(|recovered| recovered.term.0),
                warnings: self.warnings(),
                places: recovered.map(|_| self.places()),
            });
        } else if let Some(ForcedEntry { index, term }) = recovered {
            println!("\nDone: the list of nodes is entry {index} of term {term}.");
            restart_steps::print(&self.places(), &self.configuration, !self.kept.identity.forms.is_empty());
        }
    }
}

/// The JSON object that `dqlite recover --json` prints.
#[derive(Serialize)]
struct RecoveryReport<'a> {
    result: &'static str,
    keep: String,
    directories: Vec<DirectoryJson>,
    servers: Vec<ServerJson<'a>>,
    index: Option<u64>,
    term: Option<u64>,
    warnings: Vec<String>,
    places: Option<Vec<ServerDirectory>>,
}

#[derive(Serialize)]
struct DirectoryJson {
    directory: String,
    last_index: u64,
    term: u64,
    id: Option<u64>,
    id_text: Option<String>,
}

impl DirectoryJson {
    fn of(candidate: &CandidateDirectory) -> DirectoryJson {
        let id = candidate.identity.server().map(|own| own.id);
        DirectoryJson {
            directory: candidate.directory.display().to_string(),
            last_index: candidate.contents.last_index.0,
            term: candidate.contents.highest_term.0,
            id,
            id_text: id.map(|id| id.to_string()),
        }
    }
}
