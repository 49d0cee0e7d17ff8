//! Reads the messages of Kubernetes and its container runtimes, which have no reasons for these failures.
//!
//! Callers come here only if they find no reason. Names that a message quotes are chosen by users, so they never count
//! as its words.

use crate::{RefusalCause, failure_kinds::PullFailureKind};

/// The kind of a failed pull, from a kubelet's message about a waiting container. Only faults of the pod are told apart.
pub fn pull_failure(message: &str, image: &str) -> PullFailureKind {
    // Names and URLs have no spaces. An image's name may be a plain word, but then it is the whole name.
    let is_name = |word: &str| word.contains(['/', '"']) || word.trim_end_matches([':', ',', ';']) == image;
    let words: Vec<&str> = message.split(' ').map(|word| if is_name(word) { "_" } else { word }).collect();
    let words = words.join(" ");
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| words.contains(phrase));
    if says(&[" denied:", "access denied", " unauthorized"]) {
        PullFailureKind::AccessDenied
    } else if says(&["not found", "does not exist"]) {
        PullFailureKind::NotFound
    } else {
        PullFailureKind::Other
    }
}

/// The type of a probe, from the message of a kubelet's event about its failure.
pub fn failed_probe(message: &str) -> Option<&str> {
    Some(message.split_once(" probe failed")?.0)
}

/// The cause of a refusal, from its message. Copepod has the same words, and a condition has no field for the cause.
pub fn refusal_cause(message: &str) -> Option<RefusalCause> {
    const PHRASES: [(&str, RefusalCause); 8] = [
        ("failed calling webhook", RefusalCause::WebhookFailed),
        ("denied the request", RefusalCause::WebhookDenied),
        ("exceeded quota", RefusalCause::QuotaExceeded),
        ("failed quota", RefusalCause::QuotaRequiresResources),
        ("violates PodSecurity", RefusalCause::PodSecurity),
        ("error looking up service account", RefusalCause::ServiceAccountNotFound),
        ("no PriorityClass", RefusalCause::PriorityClassNotFound),
        ("\" cannot ", RefusalCause::NotPermitted),
    ];
    PHRASES.into_iter().find(|(phrase, _)| message.contains(phrase)).map(|(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_image_is_not_taken_for_the_answer_of_its_registry() {
        for image in ["r.example/pages/access-denied:2", "r.example/unauthorized", "unauthorized", "denied:1"] {
            let kind = |failure: &str| pull_failure(&format!("failed to pull {image}: {failure}"), image);
            assert_eq!(kind(&format!("https://r.example/v2/{image}: connection refused")), PullFailureKind::Other);
            assert_eq!(kind(&format!("failed to resolve reference \"{image}\": not found")), PullFailureKind::NotFound);
            assert_eq!(kind("pull access denied, repository does not exist"), PullFailureKind::AccessDenied);
        }
        assert_eq!(pull_failure("a layer: Permission denied (os error 13)", "x"), PullFailureKind::Other);
    }
}
