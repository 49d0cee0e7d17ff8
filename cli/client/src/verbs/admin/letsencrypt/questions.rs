//! Asks on a terminal for an email address, and for consent to a CA's terms of service.

use std::io;

use copepod_api::acme::{AcmeSetting, LETS_ENCRYPT_DIRECTORY};
use tokio::sync::oneshot;

use super::read_setting;
use crate::{
    consent::is_interactive,
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

/// Returns the setting with the user's consent, which is either the flag `--agree-tos` or an answer.
pub async fn require_agreement(setting: AcmeSetting, agree_tos: bool) -> CliResult<AcmeSetting> {
    if agree_tos || (is_interactive() && agrees(&setting).await?) {
        return Ok(AcmeSetting { terms_agreed: true, ..setting });
    }
    Err(CliError::new(format!("ordering certificates requires your consent to {}", terms(&setting)))
        .hint("pass --agree-tos to agree"))
}

/// Offers Let's Encrypt. Returns `None` if the user declines, or if there is no terminal.
pub async fn offer() -> CliResult<Option<AcmeSetting>> {
    if !is_interactive() {
        return Ok(None);
    }

    eprintln!("Let's Encrypt can give your sites free certificates that browsers trust.");
    loop {
        let email = ask("Your email address, or Enter to skip:").await?;
        if email.is_empty() {
            break;
        }
        match read_setting(&email, None, None) {
            Ok(setting) => {
                if agrees(&setting).await? {
                    return Ok(Some(AcmeSetting { terms_agreed: true, ..setting }));
                }
                break;
            }
            Err(error) => eprintln!("{}", error.message),
        }
    }

    eprintln!("to turn it on later, run `copepod letsencrypt on EMAIL`");
    Ok(None)
}

fn terms(setting: &AcmeSetting) -> String {
    if setting.directory == LETS_ENCRYPT_DIRECTORY {
        return "the Let's Encrypt Subscriber Agreement (https://letsencrypt.org/repository/)".to_owned();
    }
    format!("the terms of service of the CA at {}", setting.directory)
}

async fn agrees(setting: &AcmeSetting) -> CliResult<bool> {
    let answer = ask(&format!("Do you agree to {}? [y/N]", terms(setting))).await?;
    Ok(["y", "yes"].contains(&answer.to_lowercase().as_str()))
}

/// Reads an answer on a separate thread, so that a command that handles Ctrl-C can end meanwhile.
async fn ask(question: &str) -> CliResult<String> {
    eprint!("{question} ");
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || sender.send(limited_input::read_answer(io::stdin().lock())));

    let answer = receiver.await.context("standard input")?.context("standard input")?;
    Ok(answer.trim().to_owned())
}
