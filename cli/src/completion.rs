//! `copepod completion`: shell completion.
//!
//! The scripts are a few lines that call `copepod complete` each time. So they know the verbs and flags of the
//! installed program, and the names of objects in the cluster, if it answers before somebody at a shell loses patience.

use std::{path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, Args, Command, ValueEnum};
use copepod_client::connection::{
    Global, connect,
    rest_mapper::{RestMapper, built_in},
};
use kube_core::{DynamicObject, ObjectList, params::ListParams};

/// How long a request to the cluster may take.
const ANSWER_MAX: Duration = Duration::from_millis(300);

/// More names would not help anybody.
const NAMES_MAX: u32 = 500;

#[derive(Args)]
pub struct Completion {
    /// Shell to print the script for
    shell: Shell,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Args)]
pub struct Complete {
    /// The words typed after `copepod`; the last one may be empty
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

const BASH: &str = r#"_copepod() {
    local IFS=$'\n'
    COMPREPLY=($("$1" complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null | cut -f1))
}
complete -o default -F _copepod copepod
"#;

const ZSH: &str = r#"#compdef copepod
_copepod() {
    local -a found
    local word about
    while IFS=$'\t' read -r word about; do
        found+=("${word//:/\\:}:$about")
    done < <("${words[1]}" complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)
    if (( $#found )); then _describe -V copepod found; else _files; fi
}
if [ "$funcstack[1]" = _copepod ]; then _copepod "$@"; else compdef _copepod copepod; fi
"#;

const FISH: &str = r#"function __copepod_complete
    set -l words (commandline -opc) (commandline -ct)
    set -l found (copepod complete -- $words[2..-1] 2>/dev/null)
    if test (count $found) -gt 0
        printf '%s\n' $found
    else
        __fish_complete_path (commandline -ct)
    end
end
complete -c copepod -f -a '(__copepod_complete)'
"#;

pub fn run(asked: &Completion) {
    let script = match asked.shell {
        Shell::Bash => BASH,
        Shell::Zsh => ZSH,
        Shell::Fish => FISH,
    };
    print!("{script}");
}

/// Prints the completions of the last word, one a line, with a description behind a tab. With no output, the shell
/// offers files.
pub async fn complete(asked: Complete, mut root: Command, server_directory: Option<fn() -> PathBuf>) {
    let words: Vec<&str> = asked.words.iter().map(String::as_str).collect();
    root.build();
    let mut typed = PartialCommandLine::read(&root, &words);
    typed.global.server_directory = server_directory;
    let mut offers = typed.offers();
    if typed.wants_kind() && !typed.last.contains('/') {
        offers.extend(custom_kinds(&typed.global).await.unwrap_or_default());
    }
    if let Some(of) = typed.objects() {
        offers
            .extend(names(&typed.global, &of).await.unwrap_or_default().into_iter().map(|name| (name, String::new())));
    }
    for (word, about) in offers.iter().filter(|(word, _)| word.starts_with(typed.last)) {
        println!("{word}\t{about}");
    }
}

/// An unfinished command line.
struct PartialCommandLine<'a> {
    /// The innermost subcommand so far.
    command: &'a Command,
    /// The top-level verb.
    verb: &'a str,
    /// Positional arguments of the subcommand.
    positionals: Vec<&'a str>,
    /// The flag whose value is being typed.
    flag: Option<&'a Arg>,
    last: &'a str,
    global: Global,
}

impl<'a> PartialCommandLine<'a> {
    fn read(root: &'a Command, words: &[&'a str]) -> PartialCommandLine<'a> {
        let (last, before) = words.split_last().map_or(("", &[][..]), |(last, before)| (*last, before));
        let global = Global::default();
        let mut typed =
            PartialCommandLine { command: root, verb: "", positionals: Vec::new(), flag: None, last, global };
        for &word in before {
            if let Some(flag) = typed.flag.take() {
                typed.hear(flag, word);
            } else if let Some(flag) = typed.flag_named(word) {
                match word.split_once('=').filter(|_| word.starts_with("--")) {
                    Some((_, value)) => typed.hear(flag, value),
                    None => typed.flag = takes_value(flag).then_some(flag),
                }
            } else if let Some(verb) = typed.command.find_subcommand(word).filter(|_| typed.positionals.is_empty()) {
                typed.verb = if typed.verb.is_empty() { verb.get_name() } else { typed.verb };
                typed.command = verb;
            } else {
                typed.positionals.push(word);
            }
        }
        typed
    }

    fn flag_named(&self, word: &str) -> Option<&'a Arg> {
        let long = word.strip_prefix("--").map(|name| name.split_once('=').map_or(name, |(name, _)| name));
        let short = word.strip_prefix('-').filter(|_| long.is_none()).and_then(|letters| letters.chars().last());
        let is_named = |flag: &&Arg| match long {
            Some(long) => flag.get_long() == Some(long),
            None => short.is_some() && flag.get_short() == short,
        };
        self.command.get_arguments().find(is_named)
    }

    fn hear(&mut self, flag: &Arg, value: &str) {
        match flag.get_id().as_str() {
            "kubeconfig" => self.global.kubeconfig = Some(value.into()),
            "context" => self.global.context = Some(value.to_owned()),
            "server" => self.global.server = Some(value.to_owned()),
            "token" => self.global.token = Some(value.to_owned()),
            "certificate_authority" => self.global.certificate_authority = Some(value.into()),
            "namespace" => self.global.namespace = Some(value.to_owned()),
            _ => (),
        }
    }

    /// Completions that need no cluster.
    fn offers(&self) -> Vec<(String, String)> {
        let about = |text: Option<&clap::builder::StyledStr>| {
            text.map(|text| text.to_string().lines().next().unwrap_or_default().to_owned()).unwrap_or_default()
        };
        let values = |arg: &Arg| {
            let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
            values.map(|value| (value.get_name().to_owned(), about(value.get_help()))).collect::<Vec<_>>()
        };
        if let Some(flag) = self.flag {
            return values(flag);
        }
        if self.last.starts_with('-') {
            let flags = self.command.get_arguments().filter(|flag| !flag.is_hide_set());
            return flags
                .filter_map(|flag| Some((format!("--{}", flag.get_long()?), about(flag.get_help()))))
                .collect();
        }
        let verbs = self.command.get_subcommands().filter(|verb| !verb.is_hide_set() && self.positionals.is_empty());
        let mut offers: Vec<_> = verbs.map(|verb| (verb.get_name().to_owned(), about(verb.get_about()))).collect();
        offers.extend(self.command.get_positionals().nth(self.positionals.len()).map(values).unwrap_or_default());
        if self.wants_kind() && !self.last.contains('/') {
            offers.extend(built_in().map(|kind| (kind.plural.to_string(), kind.api_version())));
        }
        offers
    }

    fn wants_kind(&self) -> bool {
        let is_about_any = ["get", "describe", "delete", "why"].contains(&self.verb);
        self.flag.is_none() && !self.last.starts_with('-') && is_about_any && self.positionals.is_empty()
    }

    /// The kind whose object names are to be completed, and the prefix of each name.
    fn objects(&self) -> Option<ObjectCompletion> {
        if self.flag.is_some() || self.last.starts_with('-') {
            return None;
        }
        let plain = |kind: &str| Some(ObjectCompletion { kind: kind.to_owned(), before: String::new() });
        match self.verb {
            "logs" | "exec" | "attach" | "port-forward" if self.positionals.is_empty() => plain("pods"),
            "cordon" | "uncordon" | "drain" | "reboot" => plain("nodes"),
            "get" | "describe" | "patch" | "delete" | "why" | "scale" | "rollout" => match self.last.split_once('/') {
                Some((kind, _)) => Some(ObjectCompletion { kind: kind.to_owned(), before: format!("{kind}/") }),
                None => plain(self.positionals.first().filter(|kind| !kind.contains('/'))?),
            },
            _ => None,
        }
    }
}

struct ObjectCompletion {
    kind: String,
    before: String,
}

fn takes_value(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Set | ArgAction::Append)
}

async fn custom_kinds(global: &Global) -> Option<Vec<(String, String)>> {
    let asked = async {
        let client = connect(global).await.ok()?;
        let kinds = RestMapper::new(&client);
        let served = kinds.served().await.ok()?;
        Some(served.iter().map(|kind| (kind.plural.to_string(), kind.api_version())).collect())
    };
    tokio::time::timeout(ANSWER_MAX, asked).await.ok()?
}

async fn names(global: &Global, of: &ObjectCompletion) -> Option<Vec<String>> {
    let asked = async {
        let client = connect(global).await.ok()?;
        let namespace = global.namespace.as_deref().unwrap_or(client.namespace());
        let api = client.api_of(RestMapper::new(&client).kind_for(&of.kind).await.ok()?, namespace);
        let list = api.page(&ListParams::default().limit(NAMES_MAX)).await.ok()?.ok()?;
        let list: ObjectList<DynamicObject> = serde_json::from_value(list).ok()?;
        let names = list.into_iter().filter_map(|object| object.metadata.name);
        Some(names.map(|name| format!("{}{name}", of.before)).collect())
    };
    tokio::time::timeout(ANSWER_MAX, asked).await.ok()?
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command_line::Cli;

    /// The completions of a command line whose last word ends where the text does.
    fn offered(line: &str) -> String {
        let mut root = Cli::command();
        root.build();
        let words: Vec<&str> = line.split(' ').collect();
        let typed = PartialCommandLine::read(&root, &words);
        let offers = typed.offers().into_iter().map(|(word, _)| word).filter(|word| word.starts_with(typed.last));
        offers.collect::<Vec<_>>().join(" ")
    }

    fn objects(line: &str) -> Option<(String, String)> {
        let mut root = Cli::command();
        root.build();
        let words: Vec<&str> = line.split(' ').collect();
        PartialCommandLine::read(&root, &words).objects().map(|objects| (objects.kind, objects.before))
    }

    #[test]
    fn verbs_flags_values_and_kinds_are_offered() {
        assert_eq!(offered("unc"), "uncordon");
        assert_eq!(offered("token cr"), "create");
        assert_eq!(offered("token create --ro"), "--role");
        assert_eq!(offered("token create --role "), "node server");
        assert_eq!(offered("-n apps get deploym"), "deployments");
        assert_eq!(offered("apply -f "), "", "files are the shell's");
        assert_eq!(
            offered("down --"),
            "--yes --kubeconfig --context --server --token --certificate-authority --namespace --accept --help"
        );
    }

    #[test]
    fn objects_are_asked_for_where_they_are_named() {
        let some = |kind: &str, before: &str| Some((kind.to_owned(), before.to_owned()));
        assert_eq!(objects("logs we"), some("pods", ""));
        assert_eq!(objects("get pods --output yaml we"), some("pods", ""));
        assert_eq!(objects("rollout status deploy/w"), some("deploy", "deploy/"));
        assert_eq!(objects("drain "), some("nodes", ""));
        assert_eq!([objects("get "), objects("get pods -o "), objects("up ")], [None, None, None]);
    }
}
