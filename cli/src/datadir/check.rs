//! Implements `dqlite check`, which reports what is in the data directory of a stopped node and whether it is
//! damaged.
//!
//! When a node does not start, or before a repair, the operator needs to know which data is still there.
//! Starting the node is a poor way to find out, because a start may rename damaged files and drop the end of
//! the log. This command runs the node's loading code as a dry run, which changes nothing.
//!
//! The report shows the server's id and address, the Raft term and vote, the snapshot, the log, the Raft
//! configuration and all files. For files that were set aside, it says whether they are safe to delete. It
//! ends with a verdict: a start would succeed, would lose data, or would be refused. For a damaged directory,
//! the report also lists the possible remedies, with the safest first.

use std::path::{Path, PathBuf};

use dqlite::tooling::data_directory::{
    self, Configuration, DirectoryContents, DirectoryInspection, FileKind,
};

use super::advice::{print_rejoin, shell_quote_path};
use super::check_json::{CheckReport, downgrade_obstacle};
use super::identity::DirectoryIdentity;
use super::repair::consequence;
use super::report::{print_servers, reason, step_texts, unreadable, unusable};
use crate::output::{CommandOutcome, print_json, printable, program_name};
use crate::subcommand::{Properties, Subcommand};

/// Checks the data directory of a stopped node for damage
///
/// The command lists the contents of the data directory, reports any damage, and explains what would happen
/// if you started the node. It changes nothing. The exit status is 0 if the directory is intact, 1 if it is
/// damaged, and 2 if it cannot be read, for example because the node is still running.
///
/// Example: dqlite check /var/lib/dqlite
#[derive(clap::Args)]
pub struct CheckArguments {
    /// Data directory to check. Stop the node that uses the directory first
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

impl Subcommand for CheckArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default().activity("reading the data directory")
    }
}

/// Runs `dqlite check`.
pub fn run(arguments: &CheckArguments) -> CommandOutcome {
    inspect(&arguments.directory, arguments.json)
}

/// Inspects `directory` and prints the report, as text or as JSON. Returns `CommandOutcome::Bad` if a start
/// would be refused or could lose data. `dqlite repair` also calls this function to show its result.
pub fn inspect(directory: &Path, json: bool) -> CommandOutcome {
    let found = match data_directory::inspect(directory) {
        Ok(found) => found,
        Err(error) => return unreadable(directory, &error, json),
    };
    if found.is_new()
        && !found.has_lock_file
        && let Some(inner) = data_directory_in(directory)
    {
        let inner = printable(&inner.to_string_lossy());
        return unusable(directory, format!("it has no data itself: check {inner} instead"), json);
    }
    let identity = DirectoryIdentity::of(directory);
    if json {
        print_json(&CheckReport::of(directory, &found, &identity));
    } else {
        print(directory, &found, &identity);
    }
    if identity.refusal().is_some() { CommandOutcome::Bad } else { outcome(&found) }
}

/// Returns a direct subdirectory of `directory` that is a data directory, if there is one. Many applications
/// keep dqlite's files in a subdirectory of their own directory, which the operator may have named by
/// mistake.
fn data_directory_in(directory: &Path) -> Option<PathBuf> {
    let children = directory.read_dir().ok()?.flatten().map(|entry| entry.path());
    children.filter(|child| child.join("metadata1").is_file()).min()
}

/// Returns `CommandOutcome::Bad` if a start could not load the log, or would continue without some log
/// entries or without the stored vote.
pub fn outcome(found: &DirectoryInspection) -> CommandOutcome {
    match &found.contents {
        Ok(contents) if !contents.is_lossy() => CommandOutcome::Good,
        Ok(_) | Err(_) => CommandOutcome::Bad,
    }
}

fn print(directory: &Path, found: &DirectoryInspection, identity: &DirectoryIdentity) {
    println!("{}", directory.display());
    if let Some((form, own)) = &identity.own {
        println!("  node      {}@{}, says {}", own.id, printable(&own.address), form.identity_file());
    }
    if let Some(record) = &identity.record {
        println!("  cluster   {}, {}", record.lineage.id, record.state());
        for id in &record.lineage.former {
            println!("            formerly {id}");
        }
    }
    match &found.metadata {
        Ok(metadata) if metadata.is_absent() => println!("  term      none yet"),
        Ok(metadata) => {
            let vote = metadata.voted_for.map_or("no vote".into(), |id| format!("vote for node {id}"));
            println!("  term      {}, {vote}", metadata.term);
        }
        Err(error) => println!("  term      unknown: {}", reason(error)),
    }
    if let Ok(contents) = &found.contents {
        print_contents(contents);
    }
    println!("  files");
    for file in &found.files {
        println!("    {:>10} bytes  {:<44} {}", file.size, printable(&file.name), file.describe().1);
    }
    print_set_aside(directory, found);
    if !found.has_lock_file {
        println!(
            "  There is no file dqlite-lock. C dqlite before 1.16.5 takes no lock: make sure that no such\n  \
             node uses this directory."
        );
    }
    println!();
    identity.print_faults(directory, found.configuration());
    if let Some(mismatch) = found.configuration().and_then(|configuration| identity.mismatch(configuration)) {
        println!("Note: {}.", printable(&mismatch));
    }
    if let Some(obstacle) = found.contents.as_ref().ok().and_then(downgrade_obstacle) {
        println!("Note: {obstacle}.");
    }
    print_verdict(directory, found, identity);
}

/// Prints what each subdirectory or file that was set aside holds, and whether it is safe to delete.
fn print_set_aside(directory: &Path, found: &DirectoryInspection) {
    let mut heading = Some("  set aside");
    for file in &found.files {
        let Some(assessment) = found.assess(directory, file) else { continue };
        if let Some(heading) = heading.take() {
            println!("{heading}");
        }
        let name = printable(&file.name);
        let verdict = if assessment.is_safe_to_delete { "is safe to delete" } else { "must be kept" };
        println!("    {name} holds {}", printable(&assessment.holds));
        println!("    {name} {verdict}: {}", assessment.advice);
    }
}

/// Prints the lines of the report that describe the snapshot, the log and the Raft configuration.
fn print_contents(contents: &DirectoryContents) {
    match &contents.snapshot {
        Some((point, size)) => {
            println!("  snapshot  up to index {}, term {}, {size} bytes of content", point.index, point.term);
        }
        None => println!("  snapshot  none"),
    }
    if contents.first_index > contents.last_index {
        println!("  log       empty, continues at index {}", contents.first_index);
    } else {
        let DirectoryContents { first_index, last_index, last_term, .. } = contents;
        println!("  log       indexes {first_index} to {last_index}, the last in term {last_term}");
    }
    match &contents.configuration {
        None => println!("  nodes     none known"),
        Some((index, configuration)) => {
            println!("  nodes     as of index {index}");
            print_servers(configuration);
        }
    }
}

fn print_verdict(directory: &Path, found: &DirectoryInspection, identity: &DirectoryIdentity) {
    match &found.contents {
        Ok(contents) if !contents.is_lossy() && (identity.refusal().is_some() || identity.lacks_list()) => {
            println!("The log is intact up to index {}.", contents.last_index);
        }
        Ok(_) if found.is_new() => {
            println!("Sound: nothing in it yet. A node with id 1 would begin a new cluster.")
        }
        Ok(contents) if !contents.is_lossy() => {
            for note in &contents.notes {
                println!("A start would do this, and lose nothing: {note}");
            }
            println!("Sound. A start takes over everything up to index {}.", contents.last_index);
            if found.files.iter().any(|file| file.kind == FileKind::SetAside) {
                println!(
                    "But an earlier start has renamed damaged files to corrupt-...: acknowledged writes\n\
                     may be missing. Keep these files, and compare the data with another node or a backup."
                );
            }
        }
        Ok(DirectoryContents { sole_voter_refusal: Some(error), last_index, configuration, .. }) => {
            println!("DAMAGED. A start would refuse, unless other nodes have a leader: {}", reason(error));
            println!("A program that uses the C API would start, with the log up to index {last_index}.");
            print_repair(directory, identity, configuration.as_ref().map(|(_, servers)| servers));
        }
        Ok(contents) => print_loss(directory, contents, identity),
        Err(error) => {
            println!("DAMAGED. A start would refuse, unless other nodes have a leader: {}", reason(error));
            print_repair(directory, identity, None);
        }
    }
}

/// Prints the verdict for a directory with which a node would start, but without its vote or without a part
/// of its log.
fn print_loss(directory: &Path, contents: &DirectoryContents, identity: &DirectoryIdentity) {
    if contents.has_lost_vote && !contents.has_lost_entries && contents.torn.is_empty() {
        for note in &contents.notes {
            println!("DAMAGED: {note}.");
        }
        println!(
            "A start keeps the whole log, up to index {}. If there are other voters, the node gives no\n\
             vote until its leader has brought it up to date. So you can just start the node, unless\n\
             most of the voters have the same damage.",
            contents.last_index
        );
        return;
    }
    println!(
        "DAMAGED. A start would go on without a part of the log and keep it up to index {}:",
        contents.last_index
    );
    for (file, entries) in &contents.set_aside {
        let lost = entries.map_or("an unknown number of entries".into(), |count| format!("{count} entries"));
        println!("  {file}, {lost}, would be renamed to corrupt-...");
    }
    for note in &contents.notes {
        println!("  {note}");
    }
    if !contents.has_lost_entries {
        println!(
            "After a crash or a power failure this is normal: the write was not finished, and no client\n\
             got an answer. In this case just start the node. Otherwise the file was damaged later, and\n\
             its last write is lost."
        );
    } else {
        print_repair(directory, identity, contents.configuration.as_ref().map(|(_, servers)| servers));
    }
}

/// Prints the remedies for a damaged directory, with the safest first: catch up from the other servers,
/// restore the damaged file from a backup, or run `dqlite repair`.
fn print_repair(directory: &Path, identity: &DirectoryIdentity, configuration: Option<&Configuration>) {
    println!("What to do (use the first of these that is possible):");
    print_rejoin(directory, identity.server().map(|own| &*own.address), &identity.others(configuration));
    println!("  2. If there is a backup of the damaged file: copy the directory, and restore the file.");
    match data_directory::plan_repair(directory) {
        Ok(plan) => {
            println!("  3. {} repair {}", program_name(), shell_quote_path(directory));
            println!("     It would keep everything up to index {}:", plan.last_index);
            for step in step_texts(&plan) {
                println!("     {step}");
            }
            for line in consequence(&plan).lines() {
                println!("     {line}");
            }
        }
        Err(error) => println!("  3. No repair is possible: {}", reason(&error)),
    }
}
