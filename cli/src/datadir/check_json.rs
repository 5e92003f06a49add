//! Builds the JSON report of `dqlite check --json`, which describes the data directory of a stopped node to
//! scripts.
//!
//! The structs in this file mirror the JSON object, so their field names are a stable interface.
//!
//! [`downgrade_obstacle`] also serves the text report of `dqlite check`. The function says whether the
//! operator can safely downgrade the node, by starting [C dqlite] (Canonical's original implementation) with
//! this directory.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::path::Path;

use dqlite::tooling::data_directory::{self, DirectoryContents, DirectoryInspection, FoundFile};
use serde::Serialize;

use super::identity::DirectoryIdentity;
use super::report::{reason, servers_json, step_texts};
use crate::cluster::json::ServerJson;

/// The JSON object that `dqlite check --json` prints. Server ids appear both as numbers and as text (the
/// `_text` fields), because many JSON parsers round 64-bit integers.
#[derive(Serialize)]
pub struct CheckReport<'a> {
    directory: String,
    result: &'static str,
    error: Option<String>,
    has_lock_file: bool,
    term: Option<u64>,
    voted_for: Option<u64>,
    voted_for_text: Option<String>,
    cluster_id: Option<String>,
    former_cluster_ids: Vec<String>,
    identity: Option<IdentityJson<'a>>,
    identity_notes: Vec<String>,
    #[serde(flatten)]
    log: Option<LogJson<'a>>,
    files: Vec<FileJson<'a>>,
    #[serde(flatten)]
    repair: Option<Repair>,
}

#[derive(Serialize)]
struct IdentityJson<'a> {
    file: &'static str,
    id: u64,
    id_text: String,
    address: &'a str,
}

#[derive(Serialize)]
struct LogJson<'a> {
    snapshot: Option<SnapshotJson>,
    first_index: u64,
    last_index: u64,
    last_term: u64,
    configuration_index: Option<u64>,
    servers: Option<Vec<ServerJson<'a>>>,
    notes: &'a [String],
    set_aside: Vec<SetAsideJson<'a>>,
    torn: &'a [String],
    c_obstacle: Option<String>,
}

#[derive(Serialize)]
struct SnapshotJson {
    index: u64,
    term: u64,
    content_size: u64,
}

#[derive(Serialize)]
struct SetAsideJson<'a> {
    file: &'a str,
    entries: Option<u64>,
}

#[derive(Serialize)]
struct FileJson<'a> {
    name: &'a str,
    size: u64,
    kind: String,
    code: &'static str,
    #[serde(flatten)]
    assessment: Option<AssessmentJson>,
}

/// The further fields of a file or a subdirectory that was set aside.
#[derive(Serialize)]
struct AssessmentJson {
    reason: &'static str,
    holds: String,
    safe_to_delete: bool,
    advice: &'static str,
}

#[derive(Serialize)]
struct Repair {
    repair_keeps_up_to: Option<u64>,
    repair_steps: Option<Vec<String>>,
}

impl<'a> CheckReport<'a> {
    /// Builds the report from the inspection of `directory` and from its identity files. For a damaged
    /// directory, the report also says what `dqlite repair` would do.
    pub fn of(
        directory: &Path,
        found: &'a DirectoryInspection,
        identity: &'a DirectoryIdentity,
    ) -> CheckReport<'a> {
        let refusal = found.contents.as_ref().map_or_else(Some, |it| it.sole_voter_refusal.as_ref());
        let error = refusal.map(reason).or(identity.refusal().map(str::to_owned));
        let result = match &found.contents {
            _ if error.is_some() => "refused",
            Ok(contents) if contents.is_lossy() => "lossy",
            _ if identity.lacks_list() => "list_damaged",
            _ if found.is_new() => "new",
            _ => "sound",
        };
        let metadata = found.metadata.as_ref().ok();
        let voted_for = metadata.and_then(|metadata| metadata.voted_for).map(|id| id.0);
        let file = |file: &'a FoundFile| {
            let (code, kind) = file.describe();
            let assessment = found.assess(directory, file).map(|assessment| AssessmentJson {
                reason: assessment.reason,
                holds: assessment.holds,
                safe_to_delete: assessment.is_safe_to_delete,
                advice: assessment.advice,
            });
            FileJson { name: &file.name, size: file.size, kind, code, assessment }
        };
        let repair = matches!(result, "refused" | "lossy").then(|| {
            let plan = data_directory::plan_repair(directory).ok();
            let repair_keeps_up_to = plan.as_ref().map(|plan| plan.last_index.0);
            Repair { repair_keeps_up_to, repair_steps: plan.as_ref().map(step_texts) }
        });
        let mismatch = found.configuration().and_then(|configuration| identity.mismatch(configuration));
        let lineage = identity.record.as_ref().map(|record| &record.lineage);
        CheckReport {
            directory: directory.display().to_string(),
            result,
            error,
            has_lock_file: found.has_lock_file,
            term: metadata.map(|metadata| metadata.term.0),
            voted_for,
            voted_for_text: voted_for.map(|id| id.to_string()),
            cluster_id: lineage.map(|lineage| lineage.id.to_string()),
            former_cluster_ids: lineage.iter().flat_map(|it| &it.former).map(ToString::to_string).collect(),
            identity: identity.own.as_ref().map(|(form, own)| IdentityJson {
                file: form.identity_file(),
                id: own.id,
                id_text: own.id.to_string(),
                address: &own.address,
            }),
            identity_notes: identity.faults.iter().map(|fault| fault.text.clone()).chain(mismatch).collect(),
            log: found.contents.as_ref().ok().map(LogJson::of),
            files: found.files.iter().map(file).collect(),
            repair,
        }
    }
}

impl LogJson<'_> {
    fn of(contents: &DirectoryContents) -> LogJson<'_> {
        let configuration = contents.configuration.as_ref();
        LogJson {
            snapshot: contents.snapshot.as_ref().map(|(point, size)| SnapshotJson {
                index: point.index.0,
                term: point.term.0,
                content_size: *size,
            }),
            first_index: contents.first_index.0,
            last_index: contents.last_index.0,
            last_term: contents.last_term.0,
            configuration_index: configuration.map(|(index, _)| index.0),
            servers: configuration.map(|(_, configuration)| servers_json(configuration)),
            notes: &contents.notes,
            set_aside: contents
                .set_aside
                .iter()
                .map(|(file, entries)| SetAsideJson { file, entries: *entries })
                .collect(),
            torn: &contents.torn,
            c_obstacle: downgrade_obstacle(contents),
        }
    }
}

/// Returns a message for the operator if a downgrade to C dqlite is not safe with this directory. There are
/// two possible reasons:
///
/// * The log or the snapshot includes a staged transaction, which is a large transaction that was replicated
///   as several log entries. C dqlite cannot apply its final entry.
/// * The server has amnesia: it may have forgotten votes or acknowledged entries, and so must not vote. C
///   dqlite would ignore that state.
pub fn downgrade_obstacle(contents: &DirectoryContents) -> Option<String> {
    let Some(index) = contents.staged_commit else {
        let text = "this node may have lost entries or votes. C dqlite does not know that, and could vote \
                    or lead alone. Before going back to it, run the node as a voter or stand-by until it has \
                    caught up";
        return contents.has_amnesia.then(|| text.into());
    };
    let is_in_snapshot = contents.snapshot.as_ref().is_some_and(|(point, _)| point.index >= index);
    let effect = if is_in_snapshot { "send it to nodes that are behind" } else { "apply it" };
    Some(format!(
        "entry {index} commits a staged transaction, and C dqlite cannot {effect}. Before going back to it, \
         start the node with staging off (--no-staging), and wait until it says that C dqlite can start this \
         directory"
    ))
}
