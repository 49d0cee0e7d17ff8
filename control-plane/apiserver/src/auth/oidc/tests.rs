//! AuthenticationConfiguration: what is refused, and the users that claims become.

use serde_json::{Value, json};

use super::configuration::parse;

const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";
const ISSUER: &str = "issuer: {url: 'https://id.example.org', audiences: [cluster]}";
const BY_EMAIL: &str = "claimMappings: {username: {claim: email, prefix: 'id:'}, groups: {claim: groups, prefix: ''}}";

/// The name and groups of the user, or the refusal, for ordinary claims with these changes.
fn verdict(settings: &str, changes: Value) -> String {
    let all = parse(&format!("\u{feff}{HEAD}jwt: [{{{ISSUER}, {settings}}}]\r\n")).unwrap();
    let mut claims = json!({"aud": "cluster", "exp": 2000, "sub": "1", "email": "ada@example.org", "groups": ["dev"]});
    claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    all[0].user(&claims, 1000).map_or_else(|why| why, |user| format!("{} in {}", user.name, user.groups.join(",")))
}

#[test]
fn claims_are_checked_and_mapped() {
    let ada = "id:ada@example.org in dev,system:authenticated";
    for (changes, expected) in [
        (json!({}), ada),
        (json!({"aud": ["other", "cluster"], "groups": "dev", "nbf": 1060, "email_verified": true}), ada),
        (json!({"aud": "other"}), "its audience"),
        (json!({"aud": null}), "its audience"),
        (json!({"exp": 1000}), "it has expired"),
        (json!({"exp": null}), "it has expired"),
        (json!({"exp": "inf"}), "exp is not a number"),
        (json!({"nbf": 1061}), "it is not valid yet"),
        (json!({"email": 7}), "it has no user name"),
        (json!({"email_verified": "true"}), "the email address is not verified"),
        (json!({"groups": [1]}), "groups is not a string"),
        (json!({"groups": ["system:masters"]}), "the name \"system:masters\" is reserved"),
        (json!({"groups": [" system:masters"]}), "the name \" system:masters\" is reserved"),
        (json!({"groups": null, "_claim_names": {"groups": "far"}}), "its groups are a distributed claim"),
    ] {
        let verdict = verdict(BY_EMAIL, changes.clone());
        assert!(verdict.starts_with(expected), "{changes}: {verdict}");
    }
}

#[test]
fn expressions_map_and_validate() {
    let settings = r#"claimMappings: {username: {expression: '"id:" + claims.sub'}},
        claimValidationRules: [{claim: hd, requiredValue: example.org}, {expression: 'claims.exp < 3000', message: late}],
        userValidationRules: [{expression: 'user.username != "id:2"', message: banned}]"#;
    assert_eq!(verdict(settings, json!({"hd": "example.org"})), "id:1 in system:authenticated");
    assert_eq!(verdict(settings, json!({})), "the claim hd does not have the required value");
    assert_eq!(verdict(settings, json!({"hd": "example.org", "exp": 4000})), "a rule failed: late");
    assert_eq!(verdict(settings, json!({"hd": "example.org", "sub": "2"})), "a rule failed: banned");
}

#[test]
fn a_mistake_in_the_configuration_is_named() {
    let entry = |settings: &str| format!("jwt: [{{{ISSUER}, {settings}}}]");
    for (text, expected) in [
        ("anonymous: {enabled: false}".to_owned(), "unknown field `anonymous`"),
        (entry(BY_EMAIL).replace("https", "http"), "jwt[0].issuer.url"),
        (entry(BY_EMAIL).replace("[cluster]", "[a, b]"), "jwt[0].issuer.audienceMatchPolicy"),
        (entry("claimMappings: {username: {claim: sub}}"), "jwt[0].claimMappings.username.prefix"),
        (entry("claimMappings: {username: {expression: claims.email}}"), "jwt[0].claimMappings.username: uses"),
        (entry(&format!("{BY_EMAIL}, claimValidationRules: [{{requiredValue: a}}]")), "jwt[0].claimValidationRules[0]"),
        (entry(&format!("{BY_EMAIL}, userValidationRules: [{{expression: '1'}}]")), "jwt[0].userValidationRules[0]"),
    ] {
        let error = parse(&format!("{HEAD}{text}")).err().unwrap();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}
