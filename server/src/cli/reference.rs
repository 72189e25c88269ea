//! Writes the manual's reference of commands and settings, from the declarations that `--help`
//! shows.

use std::collections::BTreeMap;

use clap::{Arg, Command};

/// A flag that so many commands have is described only once.
const COMMON_FROM: usize = 8;
/// The defaults of these settings follow the machine, as their descriptions say.
const FOLLOW_THE_MACHINE: [&str; 3] = ["workers", "memory-mib", "versions-mib"];

const GENERATED: &str =
    "<!-- Do not edit: `calamus manual --markdown docs/reference` writes this page. -->";

const ABOUT_COMMANDS: &str = "\
This page lists every command of `calamus` with its flags. `calamus COMMAND --help` prints the same.
For example, this prints the first ten keys of a tree as JSON:

```
calamus scan cities --limit 10 --json --endpoints 10.0.0.1:7001
```

Results go to stdout, and progress and errors to stderr. [Errors](errors.md) explains the exit codes.
";

const ABOUT_SETTINGS: &str = "\
This page lists every setting of `calamus serve`. A setting can be a flag, an environment variable,
or a line of the configuration file, where its name has underscores. These three do the same:

```
calamus serve --dir data --checkpoint-mib 512
CALAMUS_CHECKPOINT_MIB=512 calamus serve --dir data
echo 'checkpoint_mib = 512' >node.toml && calamus serve --dir data --config node.toml
```

A flag overrides its variable, which overrides the file.
[Configuration](../operations/configuration.md) explains the file, and which settings a running node
can reload.
";

/// The page `commands.md`.
pub fn commands(program: &Command) -> String {
    let mut all = Vec::new();
    collect(program, "calamus", &mut all);
    let mut users: BTreeMap<String, usize> = BTreeMap::new();
    for (_, command) in &all {
        for argument in arguments(command) {
            *users.entry(describe(argument)).or_default() += 1;
        }
    }
    let is_common =
        |argument: &Arg| !argument.is_positional() && users[&describe(argument)] >= COMMON_FROM;

    let mut page = format!("# Commands\n\n{GENERATED}\n\n{ABOUT_COMMANDS}\n");
    page += "| command | what it does |\n|---|---|\n";
    for command in visible(program) {
        let name = command.get_name();
        let about = command.get_about().unwrap_or_default().to_string();
        page += &format!("| [`{name}`](#calamus-{name}) | {} |\n", paragraph(&about));
    }

    page += "\n## Common flags\n\nEach command below names those of these flags that it takes.\n\n";
    for (description, count) in &users {
        if *count >= COMMON_FROM && description.starts_with("- `--") {
            page += description;
        }
    }

    for (path, command) in &all {
        page += &format!("\n## {path}\n\n{}\n\n", about(command));
        if path == "calamus serve" {
            page += "[Settings](settings.md) lists its flags.\n";
            continue;
        }
        page += &format!("```text\n{}\n```\n", usage(command, path));
        let (common, own): (Vec<_>, Vec<_>) = arguments(command).partition(|one| is_common(one));
        if !own.is_empty() {
            page += "\n";
            page.extend(own.into_iter().map(describe));
        }
        if !common.is_empty() {
            let names: Vec<_> = common
                .iter()
                .map(|flag| format!("`--{}`", long(flag)))
                .collect();
            page += &format!("\n[Common flags](#common-flags): {}.\n", names.join(", "));
        }
        if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
            page += &format!("\n```text\n{}\n```\n", more.to_string().trim_end());
        }
    }
    page
}

/// The page `settings.md`.
pub fn settings(program: &Command) -> String {
    let serve = program
        .find_subcommand("serve")
        .expect("the program serves");
    let mut groups: Vec<(&str, String)> = Vec::new();
    let mut flags: Vec<_> = arguments(serve).collect();
    flags.sort_by_key(|flag| flag.get_display_order());
    for flag in flags {
        let heading = flag.get_help_heading().unwrap_or("The node");
        match groups.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, list)) => *list += &describe(flag),
            None => groups.push((heading, describe(flag))),
        }
    }

    let mut page = format!("# Settings\n\n{GENERATED}\n\n{ABOUT_SETTINGS}");
    for (heading, list) in groups {
        page += &format!("\n## {heading}\n\n{list}");
    }
    page
}

/// Adds the commands below `parent` at every depth, each with the words that call it.
fn collect<'c>(parent: &'c Command, path: &str, all: &mut Vec<(String, &'c Command)>) {
    for command in visible(parent) {
        let path = format!("{path} {}", command.get_name());
        all.push((path.clone(), command));
        collect(command, &path, all);
    }
}

fn visible(parent: &Command) -> impl Iterator<Item = &Command> {
    parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set())
}

fn long(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

fn about(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_default().to_string();
    let paragraphs: Vec<_> = about.split("\n\n").map(paragraph).collect();
    paragraphs.join("\n\n")
}

fn usage(command: &Command, path: &str) -> String {
    let usage = command.clone().bin_name(path).render_usage().to_string();
    usage.trim_end().to_owned()
}

/// The text on one line, ending with a full stop.
fn paragraph(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().collect();
    format!("{}.", words.join(" ").trim_end_matches('.'))
}

/// One item of a list of arguments.
fn describe(argument: &Arg) -> String {
    let value = match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    let takes_value = argument.get_action().takes_values();
    let name = match argument.get_long() {
        Some(long) if takes_value => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None => value,
    };
    let help = argument.get_long_help().or(argument.get_help());
    let mut item = format!(
        "- `{name}`: {}",
        paragraph(&help.unwrap_or_default().to_string())
    );

    let choices = argument.get_possible_values();
    if takes_value && !choices.is_empty() {
        let names: Vec<_> = choices
            .iter()
            .map(|one| format!("`{}`", one.get_name()))
            .collect();
        item += &format!(" One of {}.", names.join(", "));
    }
    let has_fixed_default = takes_value && !FOLLOW_THE_MACHINE.contains(&long(argument));
    if has_fixed_default && let [default] = argument.get_default_values() {
        item += &format!(" Default: `{}`.", default.display());
    }
    if let Some(variable) = argument.get_env() {
        item += &format!(" Variable: `{}`.", variable.display());
    }
    item + "\n"
}
