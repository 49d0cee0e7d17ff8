//! Reads and writes the Secret with the cluster's ACME setting, which `copepod letsencrypt` and servers' flags change.

use copepod_api::{
    Request,
    acme::AcmeSetting,
    k8s_openapi::{ByteString, api::core::v1::Secret},
};
use copepod_controllers::server_flags::{FlagValue, ServerFlag, SettingChange};
use copepod_store::View;
use serde_json::json;

use crate::acme::AcmeSettings;

impl FlagValue for AcmeSettings {
    const SECRET: &str = AcmeSetting::SECRET;
    const WRITER: &str = AcmeSetting::WRITER;
}

impl AcmeSettings {
    /// Returns what the cluster orders with. `flags` are those of this server.
    pub(crate) fn in_effect(view: &View, flags: &ServerFlag<AcmeSettings>) -> Option<AcmeSettings> {
        if view.is_rehearsal() {
            return None;
        }
        let changes = flags.changes(view);
        if let Some(latest) = changes.last().and_then(SettingChange::value) {
            return Some(latest.clone());
        }

        // The command cannot set DNS-01, an external account or a profile, so those of its CA's flags stay.
        let commanded = AcmeSettings::from(read(view)?);
        let mut of_flags = changes.iter().filter_map(SettingChange::value);
        Some(match of_flags.rfind(|settings| settings.directory.url == commanded.directory.url).cloned() {
            Some(settings) => {
                let authority_pem = commanded.authority_pem.or(settings.authority_pem);
                AcmeSettings { email: commanded.email, authority_pem, ..settings }
            }
            None => commanded,
        })
    }
}

/// Returns the request that stores the setting of `letsencrypt on`, or removes it for `letsencrypt off`.
pub fn write(view: &View, flags: &ServerFlag<AcmeSettings>, setting: Option<&AcmeSetting>) -> Request {
    let content = setting.map(|setting| ByteString(json!(setting).to_string().into_bytes()));
    flags.command_request(view, json!({(AcmeSetting::KEY): content}))
}

fn read(view: &View) -> Option<AcmeSetting> {
    let data = view.object(&AcmeSettings::key())?.decoded::<Secret>().ok()?.data?;
    serde_json::from_slice(&data.get(AcmeSetting::KEY)?.0).ok()
}

#[cfg(test)]
mod tests {
    use copepod_api::{RequestAction, Timestamp, User, k8s_openapi::api::core::v1::Namespace};
    use copepod_registry::{TxnEnv, transact};

    use super::*;

    fn after(view: &View, request: Option<Request>) -> View {
        let mut env = TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || 7 };
        request.map_or_else(|| view.clone(), |request| transact(view, &[request], &mut env).unwrap().view)
    }

    fn new_cluster() -> View {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}});
        let action = RequestAction::Create { object };
        after(&View::default(), Some(Request::of::<Namespace>(&User::system("admin"), "", "kube-system", "", action)))
    }

    fn setting(directory: &str) -> Option<AcmeSetting> {
        let setting =
            AcmeSetting { directory: directory.into(), email: String::new(), terms_agreed: true, ca_pem: None };
        (directory != "-").then_some(setting)
    }

    fn flags(server: &str, directory: &str) -> ServerFlag<AcmeSettings> {
        let with_profile = |setting: AcmeSetting| AcmeSettings { profile: Some("short".into()), ..setting.into() };
        ServerFlag { server: server.to_owned(), value: setting(directory).map(with_profile) }
    }

    #[test]
    fn the_latest_change_of_a_flag_or_by_a_command_is_in_effect() {
        // Each step is a server that starts, or the command, with a directory. `s9` has been removed from the cluster.
        for (steps, expected) in [
            ("s1=a s2=-", "a"),
            ("s1=a s2=b s1=a", "b"),
            ("s1=a s2=b s1=c", "c"),
            ("s1=a s2=a s1=-", "a"),
            ("s1=a s2=a s1=- s2=-", "-"),
            ("s1=a s2=b s2=-", "a"),
            ("command=b s1=a", "a"),
            ("command=b s1=a s1=-", "b"),
            ("s1=a command=b s1=a s2=a", "b"),
            ("command=b s1=a command=- s1=a s2=a s3=-", "-"),
            ("s1=a command=- s1=b", "b"),
            ("s9=a s1=-", "a"),
            ("s9=a s1=a s1=-", "-"),
        ] {
            let mut view = new_cluster();
            for (actor, directory) in steps.split(' ').filter_map(|step| step.split_once('=')) {
                let servers = ["s1", "s2", "s3", actor].map(str::to_owned);
                let request = match actor {
                    "command" => Some(write(&view, &flags("leader", "-"), setting(directory).as_ref())),
                    server => flags(server, directory).request(&view, &servers),
                };
                view = after(&view, request);
            }

            let in_effect = AcmeSettings::in_effect(&view, &flags("leader", "-"));
            assert_eq!(in_effect.as_ref().map_or("-", |settings| &settings.directory.url), expected, "{steps}");
        }
    }

    #[test]
    fn a_leaders_flags_count_before_they_are_stored_and_the_command_keeps_what_it_cannot_set() {
        let (view, leader) = (new_cluster(), flags("s1", "a"));
        assert_eq!(AcmeSettings::in_effect(&view, &leader), leader.value);

        for (directory, has_profile) in [("a", true), ("b", false)] {
            let view = after(&view, Some(write(&view, &leader, setting(directory).as_ref())));
            assert_eq!(AcmeSettings::in_effect(&view, &leader).unwrap().profile.is_some(), has_profile);
        }
    }
}
