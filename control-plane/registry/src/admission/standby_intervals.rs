//! Refuses a request for a standby with an invalid interval.
//!
//! A claim that a controller creates from a template is let through, so that its pod starts. Its status names the cause.

use copepod_api::{
    StatusResult,
    persistent_volumes::LOCAL_PROVISIONER,
    resource::{PERSISTENT_VOLUME_CLAIMS, STORAGE_CLASSES},
    standby::{STANDBY_ANNOTATION, STANDBY_PARAMETER, parse_interval},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::write_txn::WriteTxn;

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let user = &write.request.user;
    let is_controller = user.name.starts_with("system:controller:") && user.is_in("system:masters");
    let (field, read): (String, fn(&Value) -> &Value) = if write.is_of(&PERSISTENT_VOLUME_CLAIMS) && !is_controller {
        (format!("annotation {STANDBY_ANNOTATION}"), |claim| &claim["metadata"]["annotations"][STANDBY_ANNOTATION])
    } else if write.is_of(&STORAGE_CLASSES) && object["provisioner"] == LOCAL_PROVISIONER {
        (format!("parameters.{STANDBY_PARAMETER}"), |class| &class["parameters"][STANDBY_PARAMETER])
    } else {
        return Ok(());
    };
    let Some(text) = read(object).as_str().filter(|text| write.old.is_none_or(|old| read(old) != text)) else {
        return Ok(());
    };
    parse_interval(text).map(drop).map_err(|why| write.forbidden(object, format!("{field}: {why}")))
}

#[cfg(test)]
mod tests {
    use copepod_api::{Request, RequestAction, User};
    use k8s_openapi::api::storage::v1::StorageClass;
    use serde_json::json;

    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_class_needs_a_valid_interval() {
        let mut cluster = Fixture::new();
        let create = |cluster: &mut Fixture, name: &str, provisioner: &str, interval: &str| {
            let object = json!({
                "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
                "provisioner": provisioner, "parameters": {"standby": interval},
            });
            let request =
                Request::of::<StorageClass>(&User::system("admin"), "", name, "", RequestAction::Create { object });
            cluster.one(request).err().map(|status| status.message().to_owned())
        };
        assert_eq!(create(&mut cluster, "b", LOCAL_PROVISIONER, "off"), None);
        assert_eq!(create(&mut cluster, "c", LOCAL_PROVISIONER, "5m"), None);
        assert!(
            create(&mut cluster, "d", LOCAL_PROVISIONER, "5").unwrap().contains(r#"parameters.standby: "5" is not"#)
        );
        assert_eq!(create(&mut cluster, "e", "example.org/disks", "yes"), None);
    }
}
