//! `copepod pages`: man(1) pages for packages, one for each verb, generated from the help texts.

use std::{fs, path::PathBuf};

use clap::{Arg, Args, Command};
use copepod_client::error::{CliResult, ErrorContext};

use crate::help;

#[derive(Args)]
pub struct Pages {
    /// Output directory
    directory: PathBuf,
}

pub fn run(asked: &Pages, mut root: Command) -> CliResult {
    fs::create_dir_all(&asked.directory).context(asked.directory.display())?;
    root.build();
    for (name, text) in pages(&root, &[]) {
        let path = asked.directory.join(format!("{name}.1"));
        fs::write(&path, text).context(path.display())?;
    }
    Ok(())
}

/// The pages of a command and its subcommands, by name.
fn pages(command: &Command, above: &[&str]) -> Vec<(String, String)> {
    let path = [above, &[command.get_name()]].concat();
    let mut pages = vec![(path.join("-"), page(command, &path))];
    pages.extend(help::subcommands(command).flat_map(|verb| self::pages(verb, &path)));
    pages
}

fn page(command: &Command, path: &[&str]) -> String {
    let about = help::about(command);
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").lines().map(|line| plain(line.trim())).collect::<Vec<_>>();
    let mut page = format!(
        ".TH {} 1 \"\" \"copepod {}\" \"Copepod\"\n.SH NAME\n{} \\- {}\n.SH SYNOPSIS\n{}\n",
        plain(&path.join("-").to_uppercase()),
        env!("CARGO_PKG_VERSION"),
        plain(&path.join("-")),
        plain(&about),
        usage.join("\n.br\n"),
    );

    let paragraphs: Vec<_> = help::paragraphs(command).iter().map(|text| plain(text)).collect();
    page.push_str(&format!(".SH DESCRIPTION\n{}\n", paragraphs.join("\n.PP\n")));

    let shown = |arg: &&Arg| !arg.is_hide_set();
    let arguments = command.get_positionals().filter(shown).chain(command.get_opts().filter(shown));
    let flags =
        command.get_arguments().filter(shown).filter(|arg| !arg.is_positional() && !arg.get_action().takes_values());
    let entries: String = arguments.chain(flags).map(entry).collect();
    if !entries.is_empty() {
        page.push_str(&format!(".SH OPTIONS\n{entries}"));
    }
    let verbs: String = help::subcommands(command)
        .map(|verb| {
            let about = help::about(verb);
            format!(
                ".TP\n\\fB{}\\fR(1)\n{}\n",
                plain(&format!("{}-{}", path.join("-"), verb.get_name())),
                plain(&about)
            )
        })
        .collect();
    if !verbs.is_empty() {
        page.push_str(&format!(".SH COMMANDS\n{verbs}"));
    }
    let examples = help::examples(command);
    if !examples.is_empty() {
        page.push_str(&format!(".SH EXAMPLES\n.nf\n{}\n.fi\n", plain(&examples.join("\n"))));
    }
    page
}

fn entry(arg: &Arg) -> String {
    let names = arg.get_value_names().unwrap_or_default().iter().map(|name| format!("\\fI{}\\fR", plain(name)));
    let values = if arg.get_action().takes_values() { names.collect::<Vec<_>>().join(" ") } else { String::new() };
    let short = arg.get_short().map(|letter| format!("\\fB\\-{letter}\\fR"));
    let long = arg.get_long().map(|name| format!("\\fB\\-\\-{}\\fR", plain(name)));
    let flag = short.into_iter().chain(long).collect::<Vec<_>>().join(", ");
    let mut text = plain(&arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default());
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if arg.get_action().takes_values() && !defaults.is_empty() {
        text.push_str(&format!(" [default: {}]", plain(&defaults.join(" "))));
    }
    let possible = arg.get_possible_values();
    let possible: Vec<_> = possible.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    if arg.get_action().takes_values() && !possible.is_empty() {
        text.push_str(&format!(" [possible values: {}]", plain(&possible.join(", "))));
    }
    if let Some(variable) = arg.get_env() {
        text.push_str(&format!(" [env: {}]", plain(&variable.to_string_lossy())));
    }
    format!(".TP\n{}\n{text}\n", format!("{flag} {values}").trim())
}

/// Escapes text for roff.
fn plain(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    let lines =
        text.lines().map(|line| if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line.to_owned() });
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command_line::Cli;

    #[test]
    fn each_verb_has_a_page_with_all_that_it_takes() {
        let mut root = Cli::command();
        root.build();
        let pages = pages(&root, &[]);
        let page = |name: &str| &pages.iter().find(|(page, _)| page == name).unwrap().1;
        assert!(page("copepod").contains("\\fBcopepod\\-agent\\fR(1)"));
        let agent = page("copepod-agent");
        assert!(agent.contains("\\fB\\-\\-data\\-dir\\fR \\fIDATA_DIR\\fR\n"), "{agent}");
        assert!(agent.contains("[default: /var/lib/copepod/agent] [env: COPEPOD_DATA_DIR]"), "{agent}");
        assert!(page("copepod-agent-stop-pods").contains("SYNOPSIS\ncopepod agent stop\\-pods"));
        assert!(page("copepod-taint").contains("DESCRIPTION\nAdd or remove taints on nodes.\n.PP\nA taint keeps"));
        assert!(page("copepod-cordon").contains("EXAMPLES\n.nf\ncopepod cordon n1\n.fi"));
        assert!(pages.iter().all(|(name, _)| !name.contains("complete")), "only the shell asks for it");
    }
}
