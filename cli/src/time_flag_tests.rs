//! Checks that every flag for a duration or a time uses the common parser.

use clap::{Arg, Command, CommandFactory};
use copepod_client::flags::{self, moments};

use crate::command_line::Cli;

/// The last words in the names of flags, or of their values, that take a point in time.
const MOMENT_WORDS: [&str; 4] = ["at", "moment", "since", "until"];

/// The same for durations.
const DURATION_WORDS: [&str; 11] =
    ["age", "delay", "duration", "grace", "interval", "period", "retention", "seconds", "time", "timeout", "ttl"];

#[test]
fn every_flag_for_a_time_takes_the_same_forms() {
    let mut checked = Vec::new();
    check_command(&Cli::command(), "copepod", &mut checked);

    for flag in ["copepod logs until", "copepod drain grace_period", "copepod user add until"] {
        assert!(checked.iter().any(|name| name == flag), "{flag} was not recognized among {checked:?}");
    }
}

fn check_command(command: &Command, path: &str, checked: &mut Vec<String>) {
    for flag in command.get_arguments().filter(|flag| flag.get_action().takes_values()) {
        let (forms, refusal) = if is_named(flag, &MOMENT_WORDS) {
            (["7d", "03:00", "2999-01-31", "2999-01-31 03:00"], moments::invalid_time("soon"))
        } else if is_named(flag, &DURATION_WORDS) || parse(flag, "1m30s").is_ok() && parse(flag, "1x30y").is_err() {
            // These are within the range of every flag.
            (["90", "90s", "1.5m", "0d1m30s"], flags::duration("soon").unwrap_err())
        } else {
            continue;
        };

        let name = format!("{path} {}", flag.get_id());
        for form in forms {
            let form = match (flag.get_id().as_str(), form) {
                // A backup cannot be from the future, and its retention could be meant in months.
                ("at", _) => form.replace("2999", "1999"),
                ("keep", "1.5m") => "1.5h".to_owned(),
                _ => form.to_owned(),
            };
            assert_eq!(parse(flag, &form), Ok(()), "{name}");
        }
        assert!(parse(flag, "soon").is_err_and(|error| error.contains(&refusal)), "{name} has its own parser");
        checked.push(name);
    }

    for below in command.get_subcommands() {
        check_command(below, &format!("{path} {}", below.get_name()), checked);
    }
}

fn is_named(flag: &Arg, words: &[&str]) -> bool {
    let values = flag.get_value_names().unwrap_or_default().iter().map(|name| name.as_str());
    let mut last_words = values.chain(flag.get_long()).filter_map(|name| name.rsplit(['-', '_', '=']).next());
    last_words.any(|last| words.iter().any(|word| word.eq_ignore_ascii_case(last)))
}

/// Runs only the value parser of a flag.
fn parse(flag: &Arg, text: &str) -> Result<(), String> {
    let key = if flag.get_long() == Some("eviction-soft-grace-period") { "memory.available=" } else { "" };
    let command = Command::new("test").arg(Arg::new("value").value_parser(flag.get_value_parser().clone()));
    command
        .try_get_matches_from(["test".to_owned(), format!("{key}{text}")])
        .map(drop)
        .map_err(|error| error.to_string())
}
