//! `dqlite recover`: recovers a cluster that has lost too many servers to elect a leader. Chooses the
//! remaining data directory with the newest log, and writes a new list of servers to it.

use std::fs;
use std::path::{Path, PathBuf};

use dqlite::data_directory::{AutoRecovery, Contents, Directory, Inspection, Recovered, give_to_owner};
use dqlite::data_directory::{Configuration, Index, Role, Server, ServerId, Term};

use crate::cluster::arguments::read_servers;
use crate::datadir::check::{print_servers, reason, servers_json, unreadable};
use crate::output::Outcome;
use crate::output::consent::{self, Consent};
use crate::output::json::Json;

/// Recovers a cluster that has lost too many servers to elect a leader
///
/// Name all directories that are left. The command chooses the one with the newest log, and writes the new
/// list of servers into it.
#[derive(clap::Args)]
pub struct Arguments {
    /// Data directory that is left. Repeat the option for each
    #[arg(long, value_name = "DIR", required = true)]
    from: Vec<PathBuf>,
    /// Server of the new cluster. Repeat the option for each. ROLE is voter (the default), stand-by or spare
    #[arg(long = "server", value_name = "ID@ADDRESS[:ROLE]", required = true, value_parser = server)]
    servers: Vec<Server>,
    /// Demand that this directory is kept. The command fails if another one has a newer log
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

/// Directory that can be kept.
struct Candidate {
    directory: PathBuf,
    contents: Contents,
}

impl Candidate {
    /// Returns the order of Raft: term first, then index. Uses the highest term in the log instead of the
    /// last one, because the recovery of the C library appends its entry in term 1.
    fn rank(&self) -> (Term, Index) {
        (self.contents.highest_term, self.contents.last_index)
    }

    fn shown(&self) -> String {
        let Contents { highest_term, last_index, .. } = &self.contents;
        format!("{}: term {highest_term}, last index {last_index}", self.directory.display())
    }
}

/// Executes the command. Everything is checked before the question, so that exactly the printed plan is
/// executed.
pub fn run(arguments: &Arguments) -> Outcome {
    let options = &arguments.consent;
    let configuration = match configuration(&arguments.servers) {
        Ok(configuration) => configuration,
        Err(problem) => {
            refuse(options, &problem);
            return Outcome::Unusable;
        }
    };
    let candidates = match candidates(arguments) {
        Ok(candidates) => candidates,
        Err(outcome) => return outcome,
    };
    let Some(best) = candidates.iter().max_by_key(|candidate| candidate.rank()) else {
        return refuse(options, "none of the directories holds any data");
    };
    let kept = match &arguments.keep {
        None => best,
        Some(wanted) => match candidates.iter().find(|candidate| same(&candidate.directory, wanted)) {
            None => return refuse(options, "the directory of --keep is not one of those after --from"),
            Some(found) if found.rank() < best.rank() => {
                let text = format!(
                    "{} is behind {}: what only the latter has would be lost. Leave --keep out",
                    found.shown(),
                    best.shown()
                );
                return refuse(options, &text);
            }
            Some(found) => found,
        },
    };
    if !options.json {
        print_plan(&candidates, kept, &configuration);
    }
    if !consent::is_given(options, "Write this list of servers?") {
        say(options, "planned", (&candidates, kept), &configuration, None);
        return Outcome::Bad;
    }
    match write(&kept.directory, &configuration) {
        Ok(recovered) => {
            say(options, "recovered", (&candidates, kept), &configuration, Some(recovered));
            if !options.json {
                print_done(kept, recovered, &configuration);
            }
            Outcome::Good
        }
        Err(problem) => refuse(options, &problem),
    }
}

/// Writes the servers of a `cluster.yaml` into the directory of a stopped node without a question, for the
/// command `.reconfigure` of the shell.
pub fn reconfigure(directory: &Path, list: &Path) -> Result<(), String> {
    let servers = read_servers(list)?.into_iter();
    let servers = servers.map(|server| Server {
        id: ServerId(server.id),
        address: server.address,
        role: server.role.into(),
    });
    let configuration = configuration(&servers.collect::<Vec<_>>())?;
    let shown = directory.display();
    let found = Inspection::of(directory).map_err(|error| format!("{shown}: {}", reason(&error)))?;
    if intact(directory, found)?.last_index == Index(0) {
        return Err(format!("{shown} holds no data"));
    }
    write(directory, &configuration).map(drop)
}

/// Writes a new list of servers into a directory.
fn write(directory: &Path, configuration: &Configuration) -> Result<Recovered, String> {
    let recovered = Directory::open(directory)
        .and_then(|directory| directory.lock())
        .and_then(|mut directory| directory.recover(configuration, AutoRecovery::Off))
        .map_err(|error| format!("{}: {}", directory.display(), reason(&error)))?;
    if let Err(error) = give_to_owner(directory) {
        eprintln!("dqlite: the new files could not be given to the owner of the directory: {error}");
    }
    Ok(recovered)
}

fn same(one: &Path, other: &Path) -> bool {
    match (fs::canonicalize(one), fs::canonicalize(other)) {
        (Ok(one), Ok(other)) => one == other,
        _ => one == other,
    }
}

fn refuse(options: &Consent, text: &str) -> Outcome {
    if options.json {
        println!("{}", Json::Object(vec![("result", "refused".into()), ("error", text.into())]));
    }
    eprintln!("dqlite: {text}");
    Outcome::Bad
}

/// Checks the list of servers. With an invalid list, the cluster would never elect a leader.
fn configuration(servers: &[Server]) -> Result<Configuration, String> {
    let mut configuration = Configuration::default();
    for server in servers {
        if configuration.contains(server.id) {
            return Err(format!("two servers have the id {}", server.id));
        }
        if configuration.by_address(&server.address).is_some() {
            return Err(format!("two servers have the address {}", server.address));
        }
        configuration.servers.push(server.clone());
    }
    if configuration.voters().next().is_none() {
        return Err("at least one --server must be a voter, because only a voter can be the leader".into());
    }
    Ok(configuration)
}

fn server(text: &str) -> Result<Server, String> {
    let wrong = || "it does not have the form ID@ADDRESS or ID@ADDRESS:ROLE".to_owned();
    let (id, rest) = text.split_once('@').ok_or_else(wrong)?;
    let id = id.parse().ok().filter(|id| *id != 0).ok_or_else(wrong)?;
    let (address, role) = match rest.rsplit_once(':') {
        Some((address, "voter")) => (address, Role::Voter),
        Some((address, "stand-by" | "standby")) => (address, Role::Standby),
        Some((address, "spare")) => (address, Role::Spare),
        // Neither a port nor the end of an IPv6 address in brackets.
        Some((_, end)) if end.starts_with(|c: char| c.is_ascii_alphabetic()) && !end.ends_with(']') => {
            return Err(format!("{end} is not voter, stand-by or spare"));
        }
        _ => (rest, Role::Voter),
    };
    if address.is_empty() || address.contains(char::is_whitespace) {
        return Err(wrong());
    }
    Ok(Server { id: ServerId(id), address: address.to_owned(), role })
}

/// Reads all directories. All must be sound, because a damaged one may have the newest log.
fn candidates(arguments: &Arguments) -> Result<Vec<Candidate>, Outcome> {
    let options = &arguments.consent;
    let mut candidates: Vec<Candidate> = Vec::new();
    for directory in &arguments.from {
        if candidates.iter().any(|candidate| same(&candidate.directory, directory)) {
            return Err(refuse(options, &format!("{} is given twice", directory.display())));
        }
        let found = match Inspection::of(directory) {
            Ok(found) => found,
            Err(error) => return Err(unreadable(directory, &error, options.json)),
        };
        let contents = intact(directory, found).map_err(|problem| refuse(options, &problem))?;
        if contents.last_index > Index(0) {
            candidates.push(Candidate { directory: directory.clone(), contents });
        }
    }
    Ok(candidates)
}

/// Returns what is in a directory, unless it is damaged.
fn intact(directory: &Path, found: Inspection) -> Result<Contents, String> {
    let damage = match found.contents {
        Ok(contents) if contents.set_aside.is_empty() => return Ok(contents),
        Ok(contents) => contents.notes.join("; "),
        Err(error) => reason(&error),
    };
    let (shown, program) = (directory.display(), crate::output::program_name());
    Err(format!("{shown} is damaged: {damage}. First: {program} check {shown}"))
}

fn print_plan(candidates: &[Candidate], kept: &Candidate, configuration: &Configuration) {
    println!("The directory with the newest log, which is kept:");
    println!("  {}", kept.shown());
    for other in candidates.iter().filter(|other| other.directory != kept.directory) {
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
        println!("Servers until now (log index {index}):");
        print_servers(old);
        // Every majority contains at least one of that many voters.
        let (voters, enough) = (old.voters().count(), old.voters().count().div_ceil(2));
        if candidates.len() >= enough {
            println!(
                "With {} of {voters} voters no acknowledged transaction is lost, if the directories",
                candidates.len()
            );
            println!("belong to different voters and were not changed since these stopped.");
        } else {
            println!(
                "LOSS IS POSSIBLE: {} of {voters} voters are given, {enough} are needed to be sure of every",
                candidates.len()
            );
            println!("acknowledged transaction. Add more directories if you have them.");
        }
    }
    println!("New list of servers:");
    print_servers(configuration);
}

fn print_done(kept: &Candidate, recovered: Recovered, configuration: &Configuration) {
    let directory = kept.directory.display();
    println!();
    println!("Done: the list of servers is entry {} of term {}.", recovered.index, recovered.term);
    println!("Now:");
    if configuration.servers.len() > 1 {
        println!("  1. Replace the directory of each server in the list by a copy of {directory}.");
        println!("  2. Start these servers.");
    } else {
        println!("  1. If {directory} is a copy, move it to the place where the server expects it.");
        println!("  2. Start the server, with the id and the address of the list.");
    }
    println!("  3. To add other servers, empty their directories and let them join again.");
    println!("Never start a server with its old directory: it could bring back dropped transactions.");
}

fn say(
    options: &Consent,
    result: &str,
    (candidates, kept): (&[Candidate], &Candidate),
    configuration: &Configuration,
    recovered: Option<Recovered>,
) {
    if !options.json {
        return;
    }
    let directories = candidates.iter().map(|candidate| {
        Json::Object(vec![
            ("directory", candidate.directory.display().to_string().into()),
            ("last_index", candidate.contents.last_index.0.into()),
            ("term", candidate.contents.highest_term.0.into()),
        ])
    });
    let object = vec![
        ("result", result.into()),
        ("keep", kept.directory.display().to_string().into()),
        ("directories", Json::List(directories.collect())),
        ("servers", servers_json(configuration)),
        ("index", recovered.map(|recovered| recovered.index.0).into()),
        ("term", recovered.map(|recovered| recovered.term.0).into()),
    ];
    println!("{}", Json::Object(object));
}
