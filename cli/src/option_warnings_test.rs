//! Audit of all options: each has an effect in every form of its command, or [`UNUSED_OPTION_RULES`] says
//! where not.

use std::collections::BTreeSet;

use super::*;

/// Options that have an effect wherever their command accepts them. `CLUSTER` stands for [`CLUSTER`].
const ALWAYS_USED: &[(&str, &str)] = &[
    ("", "CLUSTER max-age format"),
    ("serve", "dir address cluster join listen cert key allow no-role-management network-latency"),
    ("serve", "failure-domain weight memory-budget disk-mode snapshot-threshold snapshot-trailing"),
    ("serve", "no-snapshot-compression no-auto-recovery client-threads extension no-read-leases metrics"),
    ("serve", "busy-timeout transaction-timeout slow-requests hide-sql json no-staging scrub-period"),
    ("probe", "metrics alive timeout"),
    ("certificate cluster", "name valid-for out json"),
    ("certificate client", "database rights cert key valid-for out json"),
    ("status", "CLUSTER table json wait prometheus require-holder require-standby require-members leaving"),
    ("status", "max-backup-age backup-of"),
    ("describe", "CLUSTER json"),
    ("add", "CLUSTER role json"),
    ("remove", "CLUSTER force json"),
    ("move", "CLUSTER force json"),
    ("assign", "CLUSTER force json"),
    ("transfer", "CLUSTER json"),
    ("drain", "CLUSTER json"),
    ("weight", "CLUSTER json"),
    ("reconfigure", "CLUSTER voters standbys yes json"),
    ("end-transaction", "CLUSTER json"),
    ("database list", "CLUSTER json"),
    ("database limit", "CLUSTER json"),
    ("database copy", "CLUSTER sql piece-pages extension yes json"),
    ("database reset", "CLUSTER yes json"),
    ("database drop", "CLUSTER force yes json"),
    ("backup", "continuous all encryption-key json"),
    ("restore", "from-file from-backup to-database to-file all at index encryption-key extension yes json"),
    (
        "undo",
        "CLUSTER from-backup was-true index since until dry-run print-sql encryption-key extension yes json",
    ),
    ("load", "CLUSTER conflicts duplicates sql extension json"),
    ("bench", "CLUSTER clients seconds size json"),
    ("link", "CLUSTER move move-back yes json"),
    ("run", "libraries lock-for lock lock-timeout servers cert key"),
    ("mount", "timeout check alive mount-worker"),
    ("check", "json"),
    ("repair", "yes json"),
    ("recover", "from server keep copy yes json"),
    ("completions", "manual"),
];

const CLUSTER: &str = "servers timeout cert key";

/// Command lines, each with the options that have no effect in it.
const EXAMPLES: &[(&str, &str)] = &[
    ("-s a:1 --encoding bytes app VACUUM", "encoding"),
    ("-s a:1 --encoding bytes app .dump", ""),
    ("-s a:1 --encoding bytes app", ""),
    ("serve --dir d --address a:1 --join-timeout 1 --voters 1 --standbys 1", "join-timeout"),
    ("serve --dir d --address a:1 --no-role-management --voters 1 --standbys 1", "standbys voters"),
    ("serve --dir d --cluster a:1 --join-timeout 1 --no-role-management --voters 1", ""),
    ("status -s a:1", ""),
    ("backup -s a:1 app file --keep 1 --copy-every 1 --quick", "keep copy-every"),
    ("backup -s a:1 app file --store-every 1 --part-size 5MiB", "store-every part-size"),
    ("backup -s a:1 app --continuous place --keep 1 --part-size 5MiB", "part-size"),
    ("backup -s a:1 app --continuous s3://bucket --part-size 5MiB", ""),
    ("backup verify . -s a:1 --timeout 1 -c c -k k --max-age 1 --quick", "servers timeout cert key max-age"),
    ("backup list . --quick --extension e", "quick extension"),
    ("backup -s a:1 list file --quick --timeout 1", ""),
    ("restore -s a:1 --from-backup place --at now --to-file file --sql", "servers sql"),
    ("restore -s a:1 --from-backup place --at now --to-database ./app --sql", ""),
    ("restore place --at now file --timeout 1 -c c -k k --yes", "timeout cert key"),
    ("restore place --index 1 file --sql --piece-pages 2", "sql piece-pages"),
    ("restore -s a:1 place --at now ./file", "servers"),
    ("restore -s a:1 place --at now ./app --replace --sql --timeout 1", ""),
    ("restore -s a:1 place --at now no-such-directory/app", ""),
    ("restore -s a:1 app file --replace --quick", "replace"),
    ("restore --from-backup place --at now --to-file file --quick", "quick"),
    ("load -s a:1 app file --sql --piece-pages 2", "piece-pages"),
    ("link -s a:1 app file --yes --refuse-copies -p copies=warn", "refuse-copies"),
    ("link -s a:1 app file --move --yes -p lease=0 -p lease=1", "parameter"),
    ("link --move-back file --yes --timeout 1", ""),
    ("mount --check d -s a:1 -c c -k k -p lease=0 --timeout 1", "servers cert key parameter"),
    ("mount --check d --owner 0 --mode 600 --allow-other", "owner mode allow-other"),
    ("mount --check d --allow-remove a --link f=a --commit-timeout 1", "allow-remove link commit-timeout"),
];

/// Options of commands, as in "database drop --yes".
type Options = BTreeSet<String>;

fn named(command: &str, long: &str) -> String {
    format!("{command} --{long}")
}

fn defined(command: &Command, name: &str) -> Options {
    let own = command.get_arguments().filter_map(|option| option.get_long());
    let inner = |inner: &Command| defined(inner, format!("{name} {}", inner.get_name()).trim());
    own.map(|long| named(name, long)).chain(command.get_subcommands().flat_map(inner)).collect()
}

fn sometimes_unused() -> Options {
    UNUSED_OPTION_RULES
        .iter()
        .flat_map(|form| form.unused.iter().map(|long| named(form.command, long)))
        .collect()
}

#[test]
fn every_option_has_an_effect_or_a_warning() {
    let mut audited = sometimes_unused();
    for (command, options) in ALWAYS_USED {
        for long in options.replace("CLUSTER", CLUSTER).split(' ') {
            assert!(audited.insert(named(command, long)), "{command} --{long} is listed twice");
        }
    }
    let defined = defined(&crate::definition(), "");
    let new: Vec<_> = defined.difference(&audited).collect();
    assert!(
        new.is_empty(),
        "add {new:?} to ALWAYS_USED, or to UNUSED_OPTION_RULES if a form of the command has no use for it"
    );
    let gone: Vec<_> = audited.difference(&defined).collect();
    assert!(gone.is_empty(), "no command has {gone:?}");
}

#[test]
fn an_option_gets_its_warning_exactly_where_it_has_no_effect() {
    let definition = crate::definition();
    let mut seen = Options::new();
    for (line, expected) in EXAMPLES {
        let words = ["dqlite"].into_iter().chain(line.split(' '));
        let matches =
            definition.clone().try_get_matches_from(words).unwrap_or_else(|error| panic!("{error}"));
        let sentences = without_effect(&definition, &matches);
        let found: Vec<_> = sentences.iter().filter_map(|sentence| sentence[2..].split(' ').next()).collect();
        assert_eq!(found.join(" "), *expected, "{line}");
        seen.extend(found.iter().map(|long| named(matches.subcommand_name().unwrap_or(""), long)));
    }
    assert_eq!(seen, sometimes_unused(), "each warning needs an example");
}
