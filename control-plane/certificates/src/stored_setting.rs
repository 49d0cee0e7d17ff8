//! Reads and writes the Secret with the cluster's Let's Encrypt setting.

use copepod_api::{
    DeleteOptions, Key, Request, RequestAction, User,
    acme::AcmeSetting,
    k8s_openapi::{ByteString, api::core::v1::Secret},
    resource::SECRETS,
};
use copepod_store::{ClusterStore, View};
use serde_json::json;

pub fn key() -> Key {
    Key::new(SECRETS, AcmeSetting::NAMESPACE, AcmeSetting::SECRET)
}

pub fn read(view: &View) -> Option<AcmeSetting> {
    let data = view.object(&key())?.decoded::<Secret>().ok()?.data?;
    serde_json::from_slice(&data.get(AcmeSetting::KEY)?.0).ok()
}

/// Returns the request that stores or removes the setting, or `None` if there is nothing to remove.
pub fn write(view: &View, setting: Option<&AcmeSetting>) -> Option<Request> {
    let user = User::system(AcmeSetting::WRITER);
    let exists = view.object(&key()).is_some();
    let Some(setting) = setting else {
        return exists.then(|| {
            Request::delete::<Secret>(&user, AcmeSetting::NAMESPACE, AcmeSetting::SECRET, DeleteOptions::default())
        });
    };

    let content = ByteString(json!(setting).to_string().into_bytes());
    let object = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"namespace": AcmeSetting::NAMESPACE, "name": AcmeSetting::SECRET},
        "data": {(AcmeSetting::KEY): content},
    });
    if exists {
        return Some(Request::merge::<Secret>(&user, AcmeSetting::NAMESPACE, AcmeSetting::SECRET, object));
    }
    Some(Request::of::<Secret>(
        &user,
        AcmeSetting::NAMESPACE,
        AcmeSetting::SECRET,
        "",
        RequestAction::Create { object },
    ))
}

/// Waits until the setting differs from `known`.
pub async fn until_changed(store: &dyn ClusterStore, known: Option<AcmeSetting>) {
    let key = key();
    loop {
        let view = store.view();
        if read(&view) != known {
            return;
        }

        let mut cursor = store.watch(Some(SECRETS), view.revision());
        drop(view);
        while let Ok(events) = cursor.next().await {
            if events.iter().any(|event| event.object.key == key) {
                break;
            }
        }
    }
}
