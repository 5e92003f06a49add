//! Generates docs/reference/commands.md from the definition of the arguments, like the help texts.

use std::cmp::Reverse;
use std::fs;

use clap::{Arg, ArgAction, Command};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
const UPDATE: &str = "UPDATE_DOCS=1 cargo test --workspace --bin dqlite page_of_commands";
const LINE_WIDTH_MAX: usize = 110;
/// An option that so many commands share is described once.
const COMMON_FROM: usize = 3;

const INTRODUCTION: &str = "This page describes every command and option of the `dqlite` program. You can \
    also read these descriptions with `dqlite COMMAND --help` or in the man page `dqlite(1)`.\n\n\
    You can set every option except `--yes` and `--force` through an [environment \
    variable](settings.md#environment-variables) instead of on the command line. For \
    example, `DQLITE_SERVERS` sets the option `--servers`.\n\n\
    Unless its description says otherwise, a command exits with status 0 on success. The status is 1 if the \
    command failed or found a problem, and 2 if the arguments are wrong or the input cannot be read.";

const COMMON_INTRODUCTION: &str = "The options in the following table have the same meaning in several \
    commands. The section for each command lists which of these options the command accepts.";

/// Returns a command and all below it, in the order of the help text.
fn with_subcommands(command: &Command) -> Vec<&Command> {
    let shown = command.get_subcommands().filter(|each| !each.is_hide_set());
    std::iter::once(command).chain(shown.flat_map(with_subcommands)).collect()
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_built_in = |argument: &Arg| matches!(argument.get_action(), ArgAction::Help | ArgAction::Version);
    let options = command.get_arguments().filter(|argument| !argument.is_positional());
    command
        .get_positionals()
        .chain(options)
        .filter(move |argument| !argument.is_hide_set() && !is_built_in(argument))
}

/// Returns the row of a table that describes an argument.
fn row(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    let mut meaning = argument.get_help().map(ToString::to_string).unwrap_or_default();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
        if !values.is_empty() && !argument.is_hide_possible_values_set() {
            meaning += &format!(". One of: {}", values.join(", "));
        }
        if let [default] = argument.get_default_values() {
            meaning += &format!(". Default: {}", default.display());
        }
    }
    let name = format!("{short}`{argument}`");
    format!("| {} | {} |\n", name.replace('|', "\\|"), meaning.replace('|', "\\|"))
}

fn table(rows: &str) -> String {
    format!("| argument | meaning |\n|---|---|\n{rows}\n")
}

fn paragraph(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < LINE_WIDTH_MAX => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n\n"
}

/// Returns a paragraph of a help text as Markdown. An example becomes a block, so that it is not wrapped.
fn help_paragraph(text: &str) -> String {
    match text.strip_prefix("Example: ") {
        Some(command) => format!("Example:\n\n```text\n{command}\n```\n\n"),
        None => paragraph(text),
    }
}

/// Returns the section of a command, which only names the options whose rows are among `common`.
fn section(command: &Command, common: &[String]) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let mut text = format!("## {name}\n\n");
    text += &paragraph(&format!("{}.", command.get_about().expect("every command has a description")));
    let usage = command.clone().render_usage().to_string();
    let forms: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    text += &format!("```text\n{}\n```\n\n", forms.join("\n"));
    // The first paragraph of the long description repeats the summary.
    let description = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    text.extend(description.split("\n\n").skip(1).map(help_paragraph));
    let (shared, own): (Vec<&Arg>, Vec<&Arg>) =
        arguments(command).partition(|argument| common.contains(&row(argument)));
    if !own.is_empty() {
        text += &table(&own.into_iter().map(row).collect::<String>());
    }
    if !shared.is_empty() {
        let names = shared.iter().filter_map(|option| option.get_long());
        let names: Vec<String> = names.map(|name| format!("`--{name}`")).collect();
        text += &paragraph(&format!(
            "This command accepts these [common options](#common-options): {}.",
            names.join(", ")
        ));
    }
    text
}

/// Returns the rows of the options that many commands share. A name stands for its most frequent one.
fn common_rows(commands: &[&Command]) -> Vec<String> {
    let all = commands.iter().flat_map(|command| arguments(command));
    let options: Vec<(&str, String)> = all.filter_map(|each| Some((each.get_long()?, row(each)))).collect();
    let count = |option: &(&str, String)| options.iter().filter(|other| *other == option).count();
    let mut common: Vec<_> = options.iter().filter(|option| count(option) >= COMMON_FROM).collect();
    common.sort_by_key(|option| (option.0, Reverse(count(option))));
    common.dedup_by_key(|option| option.0);
    common.into_iter().map(|(_, row)| row.clone()).collect()
}

fn page(mut definition: Command) -> String {
    definition.build();
    let commands = with_subcommands(&definition);
    let common = common_rows(&commands);
    let mut text = format!("# Commands\n\n<!-- Written by: {UPDATE} -->\n\n");
    text.extend(INTRODUCTION.split("\n\n").map(paragraph));
    text += &format!("## Common options\n\n{}{}", paragraph(COMMON_INTRODUCTION), table(&common.concat()));
    for command in commands {
        text += &section(command, &common);
    }
    text.trim_end().to_owned() + "\n"
}

#[test]
fn the_page_of_commands_is_current() {
    let current = page(crate::definition());
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(PAGE, &current).unwrap();
    }
    assert!(
        fs::read_to_string(PAGE).unwrap() == current,
        "docs/reference/commands.md is outdated; run: {UPDATE}"
    );
}
