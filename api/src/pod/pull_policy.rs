//! The pull policy of a container or an image volume, and its default.

use serde_json::Value;

use crate::{
    Resource,
    json::{find_text, text_at},
    pulled_images,
    resource::CRON_JOBS,
};

/// Returns whether a container's image is chosen for each run, and therefore gets no pin in its template. The run pulls
/// its tag, as in Kubernetes, unless the live release has pinned that tag for another workload.
pub fn follows_tag(workload: &Resource, container: &Value) -> bool {
    *workload == CRON_JOBS && pull_policy(container) == "Always"
}

/// Returns the policy that a container specifies, or else its default.
pub fn pull_policy(container: &Value) -> &str {
    find_text(container, "imagePullPolicy").unwrap_or_else(|| default_pull_policy(text_at(container, "image")))
}

/// Returns `Always` for an image with the tag `latest` or without a tag, and `IfNotPresent` for any other.
pub fn default_pull_policy(image: &str) -> &'static str {
    // The pin of a release does not change the default.
    let image = pulled_images::unpinned(image).map_or(image, |(tag, _)| tag);
    if is_moving(image) { "Always" } else { "IfNotPresent" }
}

/// Whether an image's tag may point to another image later: `latest`, or no tag. A digest never changes. What cannot be
/// the name of an image has no tag, and so no `latest` one.
fn is_moving(image: &str) -> bool {
    /// The length of a name with `library/` or a registry before it is limited.
    const NAME_MAX: usize = 255 - "library/".len();
    let name = image.strip_suffix(":latest").unwrap_or(image);
    let path = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host.contains(char::is_uppercase) => {
            let is_host = host.starts_with(char::is_alphanumeric) && !host.contains("..");
            if is_host { path } else { return false }
        }
        _ => name,
    };
    let is_id = path.len() == 64 && path.bytes().all(|byte| byte.is_ascii_hexdigit());
    path.len() <= NAME_MAX && !is_id && path.split('/').all(is_image_component)
}

/// Words of lower case letters and digits, joined by a dot, one or two underscores, or dashes.
fn is_image_component(text: &str) -> bool {
    let is_letter = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_joint = |joint: &str| matches!(joint, "." | "_" | "__") || joint.bytes().all(|byte| byte == b'-');
    text.starts_with(is_letter) && text.ends_with(is_letter) && text.split(is_letter).all(is_joint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_depends_on_the_tag_and_ignores_the_pin_of_a_release() {
        let digest = format!("sha256:{}", "0123456789abcdef".repeat(4));

        for (image, expected) in [
            ("web", "Always"),
            ("web:latest", "Always"),
            ("example.org:5000/shop/web", "Always"),
            ("web:1", "IfNotPresent"),
            ("example.org:5000/shop/web:1", "IfNotPresent"),
        ] {
            let pinned = pulled_images::pinned(image, &digest).unwrap();
            assert_eq!(default_pull_policy(image), expected, "{image}");
            assert_eq!(default_pull_policy(&pinned), expected, "{pinned}");
        }
        assert_eq!(default_pull_policy(&format!("web@{digest}")), "IfNotPresent");
    }
}
