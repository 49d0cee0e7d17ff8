//! Passes the commands of kubectl that Copepod does not have to an installed kubectl.

mod grammar;
mod routing;

use std::{
    convert::Infallible,
    env,
    path::{Path, PathBuf},
    process::Command,
};

use clap::error::ContextKind;
use copepod_api::shell_word;

use self::grammar::is_listed;
pub use self::{grammar::KubectlLine, routing::route};
use crate::{
    cluster::targets,
    connection::{Global, kubectl_access::KubectlAccess, rest_mapper::built_in_named},
    error::{CliError, CliResult, ErrorContext},
    manifests::sources::find_compose_file,
    os,
};

/// Lists the files that were already run as kubectl. One that leads back here is a link to Copepod, a copy or a wrapper.
const TRIED_VARIABLE: &str = "COPEPOD_KUBECTL_TRIED";

/// The flags that `KubectlAccess` replaces.
const ACCESS_FLAGS: [&str; 4] = ["kubeconfig", "context", "server", "token"];

/// Returns the line if its first word is unknown to Copepod and starts the name of an installed kubectl plugin.
pub fn find_plugin(words: &[String], refusal: &clap::Error) -> Option<KubectlLine> {
    let verb = refusal.get(ContextKind::InvalidSubcommand)?.to_string();
    if words.first() != Some(&verb) {
        return None;
    }

    // The file `kubectl-view_cert-all` provides `kubectl view-cert all`.
    let directories = paths_in("PATH");
    let mut name = "kubectl".to_owned();
    for word in words.iter().take_while(|word| !word.starts_with('-')) {
        name = format!("{name}-{}", word.replace('-', "_"));
        let file = format!("{name}{}", env::consts::EXE_SUFFIX);
        if directories.iter().any(|directory| is_executable(&directory.join(&file))) {
            return Some(KubectlLine::of_plugin(words, &verb));
        }
    }
    None
}

/// Replaces this process with kubectl, and so returns only an error. `server_directory` is as in [`Global`].
pub async fn run(line: &KubectlLine, server_directory: Option<fn() -> PathBuf>) -> CliResult<Infallible> {
    if let Some(file) = find_compose_file(&line.values("filename"), line.has("recursive")) {
        let message = format!("{file} is a Compose file, and this form of `{}` is only for manifests", line.verb);
        return Err(CliError::new(message)
            .hint("use `copepod apply -f`, `copepod plan -f` or `copepod delete -f`, with the flags in their --help"));
    }

    check_deletion(line)?;
    check_no_acceptance(line)?;

    let KubectlAccess { kubeconfigs, arguments } = invocation(line, server_directory).await?;
    let mut tried = paths_in(TRIED_VARIABLE);
    let Some(binary) = find_kubectl(&paths_in("PATH"), &tried) else {
        return Err(not_installed(line, &printed(kubeconfigs.as_deref(), &arguments)));
    };

    if let Some(difference) = difference(line).filter(|_| tried.is_empty()) {
        eprintln!("note: kubectl runs this form of `{}`, so {difference}", line.verb);
    }

    tried.push(binary.clone());
    let mut command = Command::new(&binary);
    command.args(arguments).env(TRIED_VARIABLE, env::join_paths(tried).context("PATH")?);
    command.envs(kubeconfigs.map(|list| ("KUBECONFIG", list)));
    Err(os::replace_process(command)).context(format_args!("cannot run {}", binary.display()))
}

/// Checks `-n` for built-in kinds as Copepod's `delete` does, so that a flag such as `--now` does not skip that guard.
fn check_deletion(line: &KubectlLine) -> CliResult {
    if line.verb != "delete" {
        return Ok(());
    }

    for (index, operand) in line.operands.iter().enumerate() {
        let (types, is_named) = match operand.split_once('/') {
            Some((types, _)) => (types, true),
            None if index == 0 => (operand.as_str(), line.operands.len() > 1),
            None => continue,
        };
        for kind in types.split(',').filter_map(built_in_named) {
            targets::check_deletion_scope(kind, is_named, line.value("namespace"))?;
        }
    }
    Ok(())
}

/// kubectl's requests are not reviewed, so the user must not believe that only the listed hazards are accepted.
fn check_no_acceptance(line: &KubectlLine) -> CliResult {
    let mut words = line.words.iter().take_while(|word| *word != "--");
    if !line.is_plugin && words.any(|word| word.split('=').next() == Some("--accept")) {
        return Err(CliError::new(format!("kubectl runs this form of `{}`, and checks no hazards", line.verb))
            .hint("nothing was changed; remove --accept"));
    }
    Ok(())
}

/// Returns the access to the cluster, followed by the rest of the line.
async fn invocation(line: &KubectlLine, server_directory: Option<fn() -> PathBuf>) -> CliResult<KubectlAccess> {
    let global = Global {
        kubeconfig: line.value("kubeconfig").map(PathBuf::from),
        context: line.value("context").map(str::to_owned),
        server: line.value("server").map(str::to_owned),
        token: line.value("token").map(str::to_owned),
        certificate_authority: line.value("certificate-authority").map(PathBuf::from),
        server_directory,
        ..Global::default()
    };
    if line.is_plugin {
        return Ok(KubectlAccess { arguments: line.words.clone(), ..KubectlAccess::of_plugin(&global)? });
    }

    // These reach no cluster. `config` works on the same files in both clients, and stores flags such as --server.
    if is_listed("config kuberc kustomize options plugin", &line.verb)
        || ["help", "client"].into_iter().any(|name| matches!(line.value(name), Some("" | "true")))
    {
        return Ok(KubectlAccess { kubeconfigs: None, arguments: line.words.clone() });
    }

    let mut access = match KubectlAccess::of(&global, line.has("cluster")).await {
        Err(error) if line.value("dry-run") == Some("client") || line.value("local") == Some("") => {
            eprintln!("warning: continuing without a cluster: {}", error.message);
            KubectlAccess::without_kubeconfig()
        }
        access => access?,
    };

    access.arguments.extend(line.without(&ACCESS_FLAGS));
    Ok(access)
}

/// Returns what the user does not get from kubectl, but would from Copepod's command of the same name.
fn difference(line: &KubectlLine) -> Option<&'static str> {
    if !line.is_shared || line.value("dry-run").is_some_and(|value| !is_listed("none false", value)) {
        return None;
    }

    match line.verb.as_str() {
        "apply" => Some("it is not one transaction and records no release"),
        "delete" => Some("there are no checks of projects or of data that it deletes"),
        _ => None,
    }
}

fn paths_in(variable: &str) -> Vec<PathBuf> {
    env::split_paths(&env::var_os(variable).unwrap_or_default()).filter(|path| path.is_absolute()).collect()
}

fn find_kubectl(directories: &[PathBuf], tried: &[PathBuf]) -> Option<PathBuf> {
    let name = format!("kubectl{}", env::consts::EXE_SUFFIX);
    directories.iter().map(|directory| directory.join(&name)).find(|path| !tried.contains(path) && is_executable(path))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && os::file_mode(&file).is_none_or(|mode| mode & 0o111 != 0))
}

fn not_installed(line: &KubectlLine, command: &str) -> CliError {
    let alternative = if line.verb == "diff" { "use `copepod plan -f`, or " } else { "" };

    CliError::new("this command needs kubectl, which is not in PATH")
        .hint(format!("{alternative}install kubectl and run: {command}"))
}

/// Returns the command for a POSIX shell. Variables take the place of tokens and passwords.
fn printed(kubeconfigs: Option<&str>, arguments: &[String]) -> String {
    let mut words = Vec::from_iter(kubeconfigs.map(|list| format!("KUBECONFIG={}", shell_word(list))));
    words.push("kubectl".to_owned());

    let mut previous = "";
    for argument in arguments {
        words.push(match (placeholder(previous), argument.split_once('=')) {
            (Some(variable), _) => variable.to_owned(),
            (None, Some((name, value))) => {
                let value = placeholder(name).map_or_else(|| shell_word(value), str::to_owned);
                format!("{}={value}", shell_word(name))
            }
            (None, None) => shell_word(argument),
        });
        previous = argument;
    }
    words.join(" ")
}

/// Returns what is printed for the value of a flag or a kubeconfig field, if that value is a credential.
fn placeholder(name: &str) -> Option<&'static str> {
    let field = name.strip_prefix("users.").and_then(|path| path.rsplit('.').next());

    match field.or(name.strip_prefix("--"))? {
        "token" => Some("\"${TOKEN:?}\""),
        "password" | "docker-password" => Some("\"${PASSWORD:?}\""),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn a_namespace_is_refused_if_it_only_seems_to_protect_data() {
        for (objects, is_allowed) in [
            ("clusterrole reader", true),
            ("pod pv", true),
            ("pvc --all", true),
            ("clusterroles --all", false),
            ("pvc,pv --all", false),
            ("pod/a ns/b", false),
            ("crd teams.example.com", false),
        ] {
            let line = KubectlLine::parse(&words(&format!("-n shop delete {objects} --now"))).unwrap();
            assert_eq!(check_deletion(&line).is_ok(), is_allowed, "{objects}");
        }
    }

    #[test]
    fn only_the_command_of_a_container_may_have_accept() {
        for (rest, is_allowed) in [("--accept a:b", false), ("--accept=a:b", false), ("-- app --accept a", true)] {
            let line = KubectlLine::parse(&words(&format!("run p --image=i {rest}"))).unwrap();
            assert_eq!(check_no_acceptance(&line).is_ok(), is_allowed, "{rest}");
        }
    }

    #[test]
    fn a_printed_command_is_quoted_and_has_no_credentials() {
        assert_eq!(
            printed(Some("/a b:/c"), &words("--token=s3 wait --for=jsonpath={.a} --password s=3 $x")),
            r#"KUBECONFIG='/a b:/c' kubectl --token="${TOKEN:?}" wait --for='jsonpath={.a}' --password "${PASSWORD:?}" '$x'"#
        );
        assert!(!printed(None, &words("config set users.ada.token s3")).contains("s3"));
    }

    #[test]
    fn access_flags_are_found_anywhere_before_the_command_of_a_container() {
        let typed = words("--context prod run p -ojson --image=i -ss1 -n shop --token=t -- app --token other");
        let line = KubectlLine::parse(&typed).unwrap();

        assert_eq!(ACCESS_FLAGS.map(|name| line.value(name)), [None, Some("prod"), Some("s1"), Some("t")]);
        assert_eq!(line.without(&ACCESS_FLAGS), words("run p -ojson --image=i -n shop -- app --token other"));
    }
}
