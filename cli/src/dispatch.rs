//! Parses the command line, and handles the lines that are not Copepod's: those for kubectl, and mistakes.

use std::{ffi::OsString, path::PathBuf};

use clap::{
    ArgMatches, Command,
    error::{ContextKind, ContextValue, ErrorKind},
};
use copepod_client::{error::ErrorContext, verbs::kubectl};

/// The commands that may be suggested for an unknown word. A user who follows a wrong guess must not lose anything, so
/// commands that delete, stop, revert or replace are not listed.
const SUGGESTED: &str = "add add-receiver agent alerts annotate apply attach audit backup build bundle ca check \
    completion config configmap console convert create current-context describe diff docker-registry edit encryption \
    env events exec files generic get get-contexts help history image invite keys kubeconfig lab label letsencrypt \
    list log-level login logs namespace plan port-forward ps releases report rolebinding rollout run schedule secret \
    server serviceaccount set-context show start status test tls token top uncordon use-context user verify version \
    volume why";

/// Returns the matches of one of Copepod's commands. Otherwise the process becomes kubectl, or exits with the help or
/// an error. `server_directory` finds the data directory of this machine's server.
pub fn matches_or_exit(
    mut root: Command,
    arguments: &[OsString],
    server_directory: Option<fn() -> PathBuf>,
) -> ArgMatches {
    let parsed = parse(&mut root, arguments);
    let words: Option<Vec<String>> = arguments.iter().skip(1).map(|word| word.to_str().map(str::to_owned)).collect();

    let words = words.unwrap_or_default();
    let refusal = parsed.as_ref().err();
    if let Some(line) = kubectl::route(&words, refusal).or_else(|| kubectl::find_plugin(&words, refusal?)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start");
        let Err(failure) = runtime.and_then(|runtime| runtime.block_on(kubectl::run(&line, server_directory)));
        eprintln!("{failure}");
        // This is the status of every line that Copepod cannot parse. For `diff`, 1 would mean that there are changes.
        std::process::exit(2);
    }

    parsed.unwrap_or_else(|error| with_compose_tip(with_safe_suggestions(error), &words).exit())
}

/// Without a schedule, `copepod backup run` writes a file with that name, as it did before it was a subcommand.
fn parse(root: &mut Command, arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    root.try_get_matches_from_mut(arguments).or_else(|error| {
        let Some(index) = arguments.windows(2).position(|pair| pair == ["backup", "run"]) else { return Err(error) };

        let mut with_file = arguments.to_vec();
        let name = with_file.remove(index + 1);
        with_file.extend(["--".into(), name]);
        root.try_get_matches_from_mut(with_file).map_err(|_| error)
    })
}

/// Whether a line without quotes, such as `copepod expose pod web`, is passed to kubectl.
#[cfg(target_os = "linux")]
#[cfg(test)]
pub fn is_for_kubectl(root: &mut Command, line: &str) -> bool {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    kubectl::route(&words[1..], root.try_get_matches_from_mut(&words).err().as_ref()).is_some()
}

fn with_safe_suggestions(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        // A restart interrupts a service, so it is suggested only for its own misspellings. The best match is the last.
        let word = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
        let means_restart = word.starts_with("res") && names.last().is_some_and(|best| best == "restart");
        names.retain(|name| means_restart && name == "restart" || SUGGESTED.split(' ').any(|safe| safe == name));
        // Two letters resemble almost any long name that contains them.
        names.retain(|name| name.starts_with(&word) || name.len() <= 2 * word.len());
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    error
}

/// Adds what to run instead of a command of Docker Compose.
fn with_compose_tip(mut error: clap::Error, words: &[String]) -> clap::Error {
    let refused = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let tip = match refused.map(ToString::to_string).as_deref() {
        Some("pull") => "to deploy the newest images of a project, run `copepod apply -f . --pull`",
        Some("ls") if words.first().is_some_and(|first| first == "ls") => {
            "to list applications, run `copepod status`; to list services, run `copepod ps`"
        }
        Some(_) if words.first().is_some_and(|first| first == "up") && error.kind() == ErrorKind::UnknownArgument => {
            "`copepod up` starts a local cluster; to deploy a Compose project, run `copepod apply`"
        }
        _ => return error,
    };

    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;
    use crate::command_line::Cli;

    #[test]
    fn the_forms_that_only_kubectl_has_are_passed_to_it() {
        let mut root = Cli::command();
        for line in [
            "-n shop expose deploy web --port 80",
            "--as ada get pods",
            "-f pod.yaml create",
            "apply -f pod.yaml --dry-run=client -o yaml",
            "apply view-last-applied deploy/web",
            "config view --minify",
            "create deploy web --image=web",
            "create job -h",
            "create cm web --from-file=a,b",
            "delete po web --force --grace-period=0",
            "diff -f pod.yaml",
            "get po -AL app",
            "get po -ogo-template={{.kind}}",
            "get po --show-labels=true",
            "get po -o wide -o name",
            "label po web --list",
            "rollout history deploy web --revision=2",
            "rollout restart deploy",
            "run web --image=web",
            "run web --image=web --rm",
            "run -it --rm web --restart=Never --image web -- sh",
            "scale deploy/a deploy/b --replicas 2",
            "top pod web --containers",
            "version --client -o json",
        ] {
            assert!(is_for_kubectl(&mut root, &format!("copepod {line}")), "{line}");
        }
    }

    #[test]
    fn our_own_forms_and_mistakes_stay_here() {
        let mut root = Cli::command();
        for line in [
            "-n wait get pods --sort-by .metadata.name -o custom-columns=A:.kind",
            "apply -k base",
            "apply -f . --biuld",
            "apply -f . --build --server-side",
            "apply -f . --force -o name",
            "apply -f . --wait -o name",
            "apply compose.yaml",
            "config set-context --current -n shop",
            "create secert generic db",
            "create volume data --save-config",
            "diff -f pod.yaml --at 1h",
            "drain n1 --ignore-daemonsets",
            "drain n1 --as ada",
            "get",
            "get --help",
            "get po -o yml",
            "logs web --folow",
            "logs web --since never",
            "rollout restart web",
            "run web -- convert --image a.png",
            "run web convert --image a.png",
            "scale deploy web --replicas 2",
            "top disks --sum",
            "version --client",
            "why web --as ada",
        ] {
            assert!(!is_for_kubectl(&mut root, &format!("copepod {line}")), "{line}");
        }
    }

    /// Collects the paths of all commands that have subcommands, and the names of all subcommands.
    fn collect(command: &Command, path: &str, parents: &mut BTreeSet<String>, names: &mut BTreeSet<String>) {
        for below in command.get_subcommands() {
            parents.insert(path.to_owned());
            names.insert(below.get_name().to_owned());
            collect(below, &format!("{path} {}", below.get_name()), parents, names);
        }
    }

    fn tips(root: &mut Command, line: &str) -> String {
        let Err(error) = root.try_get_matches_from_mut(line.split(' ')) else { return String::new() };
        with_safe_suggestions(error).to_string().lines().filter(|line| line.contains("similar subcommand")).collect()
    }

    #[test]
    fn no_word_leads_to_a_destructive_command() {
        const DESTRUCTIVE: &str = "adopt cancel delete down drain drop finalize move off partition promote prune reboot \
            recover remove remove-receiver restore revoke rm rollback rotate stop stop-pods taint undo uninstall \
            unset upgrade";
        let mut root = Cli::command();
        let mut parents = BTreeSet::new();
        let mut names = BTreeSet::new();
        collect(&root, "copepod", &mut parents, &mut names);

        for parent in &parents {
            for word in names.iter().flat_map(|name| [name.as_str(), &name[..name.len() - 1]]) {
                let tips = tips(&mut root, &format!("{parent} {word}"));
                let is_safe = DESTRUCTIVE.split(' ').all(|name| !tips.contains(&format!("'{name}'")));
                assert!(is_safe, "{parent} {word}: {tips}");
            }
        }
        assert!(tips(&mut root, "copepod descibe").contains("'describe'"));
        assert!(!tips(&mut root, "copepod ls").contains("letsencrypt"));
        for (word, expected) in [("restat", true), ("restor", false), ("star", false)] {
            assert_eq!(tips(&mut root, &format!("copepod {word}")).contains("'restart'"), expected, "{word}");
        }
    }

    #[test]
    fn the_commands_of_compose_get_a_tip() {
        for (line, expected) in [("up -d", "copepod apply"), ("up web", "copepod apply"), ("ls", "copepod ps")] {
            let words = Vec::from_iter(line.split(' ').map(str::to_owned));
            let error = Cli::command().try_get_matches_from(format!("copepod {line}").split(' ')).unwrap_err();
            assert!(with_compose_tip(error, &words).to_string().contains(expected), "{line}");
        }
    }

    #[test]
    fn backup_run_without_a_schedule_names_a_file() {
        for (line, is_file) in [("run", true), ("run --volumes all", true), ("run nightly", false)] {
            let words: Vec<OsString> = format!("copepod backup {line}").split(' ').map(OsString::from).collect();
            let matches = parse(&mut Cli::command(), &words).unwrap();

            let file = matches.subcommand_matches("backup").unwrap().get_one::<PathBuf>("file").cloned();
            assert_eq!(file, is_file.then(|| PathBuf::from("run")), "{line}");
        }
    }

    #[test]
    fn the_forms_of_compose_are_parsed_here() {
        let mut root = Cli::command();
        for line in ["run --rm -it web sh", "ps -a -o json", "scale a=1 b=2 c=3", "logs web db", "events web"] {
            let line = format!("copepod {line}");
            assert!(root.try_get_matches_from_mut(line.split(' ')).is_ok(), "{line}");
            assert!(!is_for_kubectl(&mut root, &line), "{line}");
        }
    }
}
