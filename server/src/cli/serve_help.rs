//! The help of `calamus serve`: `-h` has the settings of a first cluster, and `--help` has all.

use clap::{Arg, Command};

/// The flags that `-h` shows.
const OF_A_FIRST_CLUSTER: [&str; 10] = [
    "dir",
    "name",
    "listen",
    "advertise",
    "bootstrap",
    "join",
    "config",
    "memory-mib",
    "certs",
    "etcd-listen",
];

/// The node chooses these well by itself, so they stand under a heading of their own.
const TUNING: [&str; 15] = [
    "seed-mib-s",
    "seed-hold-mib",
    "join-wait-s",
    "workers",
    "checkpoint-mib",
    "retention-mib",
    "versions-mib",
    "scrub-mib-s",
    "scrub-pass-s",
    "reserve-mib",
    "space-low-mib",
    "space-high-mib",
    "election-timeout-ms",
    "no-io-uring",
    "slow-ms",
];

const AFTER_SHORT_HELP: &str = "\
A first cluster:
  calamus serve --dir a --name a --listen 127.0.0.1:7001 --bootstrap
  calamus serve --dir b --name b --listen 127.0.0.1:7002 --join 127.0.0.1:7001
  calamus serve --dir c --name c --listen 127.0.0.1:7003 --join 127.0.0.1:7001

`calamus serve --help` lists all settings.";

/// Arranges the flags of a `serve` that has those of all features.
pub fn arrange(serve: Command) -> Command {
    serve
        .mut_args(arrange_flag)
        .after_help(AFTER_SHORT_HELP)
        .after_long_help("")
}

fn arrange_flag(mut flag: Arg) -> Arg {
    let name = flag.get_long().unwrap_or_default();
    let is_of_a_first_cluster = OF_A_FIRST_CLUSTER.contains(&name);
    if TUNING.contains(&name) {
        flag = flag.help_heading("Tuning");
    }
    flag.hide_short_help(!is_of_a_first_cluster)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    /// The flags that have an entry in a help text, without clap's own.
    fn listed(help: &str) -> Vec<&str> {
        let entries = help
            .lines()
            .filter_map(|line| line.strip_prefix("      --"));
        let names = entries.filter_map(|entry| entry.split([' ', '[']).next());
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn the_short_help_has_ten_settings_and_the_long_one_has_all() {
        let mut program = Cli::command();
        program.build();
        let serve = program.find_subcommand_mut("serve").unwrap();

        let short = serve.render_help().to_string();
        let mut expected = OF_A_FIRST_CLUSTER;
        expected.sort_unstable();
        assert_eq!(listed(&short), expected);

        let long = serve.render_long_help().to_string();
        let visible = serve.get_arguments().filter(|flag| !flag.is_hide_set());
        for name in visible.filter_map(Arg::get_long) {
            assert!(long.contains(&format!("--{name}")), "{name}");
        }
        let (_, from_tuning) = long.split_once("\nTuning:\n").unwrap();
        for name in TUNING {
            assert!(listed(from_tuning).contains(&name), "{name}");
        }
    }
}
