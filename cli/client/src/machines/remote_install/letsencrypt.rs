//! Turns on Let's Encrypt through the machine's shell, because the API may be unreachable from here.

use copepod_api::{acme::AcmeSetting, shell_word};

use super::{machine, shell::RootShell};
use crate::error::{CliError, CliResult};

/// Stores a setting whose terms the user has agreed to, and returns what the machine reports.
pub async fn turn_on(shell: &mut RootShell, program: &str, setting: &AcmeSetting) -> CliResult<String> {
    let kubeconfig = machine::admin_kubeconfig_path(shell, Some(program)).await?;
    let mut command = format!(
        "{} letsencrypt on --agree-tos --kubeconfig {} --directory {}",
        shell_word(program),
        shell_word(&kubeconfig),
        shell_word(&setting.directory)
    );
    if let Some(pem) = &setting.ca_pem {
        command = format!("printf %s {} | {command} --ca-file /dev/stdin", shell_word(pem));
    }

    let output = shell.run(&format!("{command} -- {}", shell_word(&setting.email))).await?;
    output.ok_or_else(|| {
        CliError::new("the cluster is running, but Let's Encrypt was not turned on")
            .hint("fix the cause, and run `copepod letsencrypt on EMAIL`")
    })
}
