//! The IP families and cluster IPs of a Service, by Kubernetes' rules for dual-stack. IPv4 is the default family.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{cidr::IpFamily, validation::field::FieldErrors};
use serde_json::{Value, json};

use super::allocate;
use crate::{
    json::{self, find_text, list_at, map_at},
    validation::{addresses, field_checks::report_invalid},
    write_txn::WriteTxn,
};

const POLICY: &str = "spec.ipFamilyPolicy";
const HEADLESS: &str = "None";

fn texts(spec: &Value, field: &str) -> Vec<String> {
    list_at(spec, field).iter().map(|text| text.as_str().unwrap_or_default().to_owned()).collect()
}

/// What a Service asks for, or has.
#[derive(Clone, Default, PartialEq)]
struct Stack {
    policy: String,
    families: Vec<String>,
    addresses: Vec<String>,
}

impl Stack {
    fn of(spec: &Value) -> Stack {
        let (first, all) = (find_text(spec, "clusterIP"), texts(spec, "clusterIPs"));
        // Clients that know only `clusterIP` leave the list as it was.
        let is_current = all.first().map(String::as_str) == first;
        Stack {
            policy: spec["ipFamilyPolicy"].as_str().unwrap_or("SingleStack").to_owned(),
            families: texts(spec, "ipFamilies"),
            addresses: if is_current { all } else { first.map(str::to_owned).into_iter().collect() },
        }
    }

    fn is_single(&self) -> bool {
        self.policy == "SingleStack"
    }

    /// Only the policy `SingleStack` releases the second address, and it needs no other change for that.
    fn follow(&mut self, old: &Stack, errors: &mut FieldErrors) {
        let is_single = self.is_single();
        for (new, old, what) in
            [(&mut self.addresses, &old.addresses, "cluster IP"), (&mut self.families, &old.families, "IP family")]
        {
            if is_single && new == old {
                new.truncate(1);
            } else if !is_single && (1..old.len()).contains(&new.len()) {
                errors.invalid(POLICY, &self.policy, &format!("must be 'SingleStack' to release the secondary {what}"));
            }
        }
        if let (Some(new), Some(old)) = (self.addresses.get(1), old.addresses.get(1))
            && new != old
        {
            errors.invalid("spec.clusterIPs[1]", &self.addresses, "may not change once set");
        }
    }

    /// Completes the families from the addresses and the policy.
    fn choose_families(&mut self, has_ipv6: bool, errors: &mut FieldErrors) {
        for (list, what) in [(&self.addresses, "cluster IPs"), (&self.families, "IP families")] {
            if self.is_single() && list.len() > 1 {
                let why = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
                errors.invalid(POLICY, &self.policy, &why);
            }
        }
        if self.policy == "RequireDualStack" && !has_ipv6 {
            errors.invalid(POLICY, &self.policy, "this cluster is not configured for dual-stack services");
        }
        for (index, family) in self.families.iter().enumerate().filter(|(_, family)| *family == "IPv6" && !has_ipv6) {
            errors.invalid(format_args!("spec.ipFamilies[{index}]"), family, "not configured on this cluster");
        }
        for (index, address) in self.addresses.iter().enumerate() {
            let Ok(family) = address.parse().map(IpFamily::of) else { break };
            let why = match self.families.get(index) {
                Some(named) if named == family.name() => continue,
                Some(named) => format!("expected an {named} value as indicated by `ipFamilies[{index}]`"),
                None if family == IpFamily::V6 && !has_ipv6 => "IPv6 is not configured on this cluster".to_owned(),
                None => {
                    self.families.push(family.name().to_owned());
                    continue;
                }
            };
            errors.invalid(format_args!("spec.clusterIPs[{index}]"), address, &why);
        }
        if self.families.is_empty() {
            self.families.push("IPv4".to_owned());
        }
        if has_ipv6 && self.policy.ends_with("DualStack") && self.families.len() == 1 {
            self.families.push(if self.families[0] == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
        }
    }
}

/// Sets the policy, the families and the cluster IPs in `spec`. `old` is the stored spec.
pub fn assign(txn: &mut WriteTxn<'_>, spec: &mut Value, old: Option<&Value>, errors: &mut FieldErrors) {
    check_list(spec, old, errors);
    if spec["type"] == "ExternalName" {
        return;
    }
    let before = old.filter(|old| old["type"] != "ExternalName").map(Stack::of);
    let mut stack = Stack::of(spec);
    if let Some(before) = &before {
        if spec["ipFamilyPolicy"].is_null() {
            stack.policy.clone_from(&before.policy);
        }
        if stack.families.is_empty() {
            stack.families.clone_from(&before.families);
        }
    }
    // A Service with `PreferDualStack` gets no second address just because the cluster has got IPv6 since.
    // Validation reports a malformed list of families.
    let named: BTreeSet<IpFamily> = stack.families.iter().filter_map(|name| IpFamily::named(name)).collect();
    if before.as_ref() != Some(&stack) && named.len() == stack.families.len() {
        before.iter().for_each(|before| stack.follow(before, errors));
        // Clients of a headless Service without a selector get its endpoints, whatever their family is.
        let is_manual = stack.addresses == [HEADLESS] && map_at(spec, "selector").next().is_none();
        stack.choose_families(is_manual || txn.view.added_ranges().ipv6_pods.is_some(), errors);
        if errors.is_empty() && stack.addresses != [HEADLESS] {
            allocate_addresses(txn, &mut stack, &before.unwrap_or_default().addresses, errors);
        }
    }
    json::set(spec, "ipFamilyPolicy", stack.policy);
    json::set(spec, "ipFamilies", json!(stack.families));
    if let Some(first) = stack.addresses.first() {
        json::set(spec, "clusterIP", first.as_str());
        json::set(spec, "clusterIPs", json!(stack.addresses));
    }
}

/// Leaves what is malformed to validation.
fn allocate_addresses(txn: &mut WriteTxn<'_>, stack: &mut Stack, held: &[String], errors: &mut FieldErrors) {
    for (index, family) in stack.families.iter().filter_map(|name| IpFamily::named(name)).enumerate() {
        match stack.addresses.get(index) {
            Some(wanted) if held.contains(wanted) => (),
            Some(wanted) => {
                let claimed = wanted.parse().map(|address: IpAddr| allocate::claim_service_address(txn, address));
                if let Ok(Err(why)) = claimed {
                    errors.invalid("spec.clusterIPs", &stack.addresses, &why);
                }
            }
            None => match allocate::service_address(txn, family) {
                Ok(address) => stack.addresses.push(address.to_string()),
                Err(why) => return errors.add("InternalError", "spec.clusterIPs", why),
            },
        }
    }
}

/// `clusterIPs` begins with `clusterIP`.
fn check_list(spec: &Value, old: Option<&Value>, errors: &mut FieldErrors) {
    let all = texts(spec, "clusterIPs");
    if all.is_empty() || old.is_some_and(|old| texts(old, "clusterIPs") == all) {
        return;
    }
    if spec["type"] == "ExternalName" {
        return errors.forbidden("spec.clusterIPs", "may not be set for ExternalName services");
    }
    let why = match find_text(spec, "clusterIP") {
        None => Some("must be empty when `clusterIP` is not specified"),
        Some(address) if all[0] != address => Some("first value must match `clusterIP`"),
        Some(_) if all.len() > 2 => Some("may only hold up to 2 values"),
        Some(_) if all.len() > 1 && all.iter().any(|it| it == HEADLESS) => {
            Some("'None' must be the first and only value")
        }
        Some(_) if all.len() > 1 && all[0].contains(':') == all[1].contains(':') => {
            Some("may specify no more than one IP for each IP family")
        }
        Some(_) => None,
    };
    why.into_iter().for_each(|why| errors.invalid("spec.clusterIPs", &all, why));
    for (index, address) in all.iter().enumerate().filter(|(_, address)| *address != HEADLESS) {
        report_invalid(addresses::ip(address), address, format_args!("spec.clusterIPs[{index}]"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::{self, Fixture, refusal};

    #[test]
    fn a_service_gains_and_releases_a_family_in_a_cluster_that_has_added_ipv6() {
        let mut txn = Fixture::new();
        let range = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16", "fd00:1::/112"]}});
        let early = fixture::service("early", json!({"ipFamilyPolicy": "PreferDualStack"}));
        let early = txn.create("services", early).unwrap();
        for (typo, expected) in [("fd00:1::/128", "too small"), ("fd00:1::5/112", "bits set beyond")] {
            let mut range = range.clone();
            range["spec"]["cidrs"][1] = json!(typo);
            assert!(refusal(txn.create("servicecidrs", range)).contains(expected), "{typo}");
        }
        txn.create("servicecidrs", range).unwrap();
        assert_eq!(txn.update("services/early", early).unwrap()["spec"]["ipFamilies"], json!(["IPv4"]));

        let mut web = txn.create("services", fixture::service("web", json!({"clusterIP": "fd00:1::7"}))).unwrap();
        web["spec"]["ipFamilyPolicy"] = json!("RequireDualStack");
        let mut web = txn.update("services/web", web).unwrap();
        assert_eq!(web["spec"]["ipFamilies"], json!(["IPv6", "IPv4"]));
        let other = fixture::service("other", json!({"clusterIP": web["spec"]["clusterIPs"][1]}));
        assert!(refusal(txn.create("services", other.clone())).contains("already allocated"));

        let mut shorter = web.clone();
        shorter["spec"]["clusterIPs"] = json!(["fd00:1::7"]);
        assert!(refusal(txn.update("services/web", shorter)).contains("must be 'SingleStack' to release"));
        web["spec"]["ipFamilyPolicy"] = json!("SingleStack");
        assert_eq!(txn.update("services/web", web).unwrap()["spec"]["clusterIPs"], json!(["fd00:1::7"]));
        txn.create("services", other).unwrap();
    }
}
