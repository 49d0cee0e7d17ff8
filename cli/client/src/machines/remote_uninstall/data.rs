//! Classifies the copies of volumes and the pushed images on a node by what its retirement would do to them.

use copepod_api::{
    pushed_images::{PushedImage, complete_name, unpinned},
    volume_copies::{CopyReport, CopyState, ListedCopy, VolumeStanding},
};

/// The data on a node. Each entry is a phrase for a message.
#[derive(Debug, Default)]
pub struct DataOnMachine {
    /// It may exist nowhere else, and nothing will copy it.
    pub unique: Vec<String>,
    /// The volumes with files that are still on the node. They are unique if a drain has left them there.
    pub current: Vec<String>,
    /// The cluster copies these images to other nodes once the node is cordoned.
    pub awaited_images: Vec<String>,
    /// The cluster replaces these standbys once the node is cordoned.
    pub awaited_standbys: Vec<String>,
    /// Spare copies that get no replacement.
    pub dropped: Vec<String>,
}

impl DataOnMachine {
    /// Adds the node's copies of volumes. `open_nodes` are the other nodes that can take a copy.
    pub fn add_copies(&mut self, node: &str, report: &CopyReport, open_nodes: &[&str]) {
        if let Some(why) = report.silent.get(node) {
            self.unique.push(format!("its volumes, which the node has not listed ({why})"));
        }

        for copy in report.copies.iter().filter(|copy| copy.node == node && !copy.is_empty) {
            let owner = copy.claim.as_ref().map_or_else(|| format!("PV {}", copy.handle), |it| format!("PVC {it}"));
            let current = elsewhere(report, copy, CopyState::InUse);
            let is_in_doubt = report.volumes.contains_key(&copy.handle) && !is_available(report, &copy.handle);

            match copy.state {
                CopyState::InUse => self.current.push(format!("the files of {owner}, which the drain has not moved")),
                // These are found by their VolumeSnapshots.
                CopyState::Snapshot => {}
                CopyState::Unused => self.unique.push(format!("the unused copy {} of {owner}", copy.id)),
                _ if is_in_doubt => {
                    self.unique.push(format!("the copy {} of {owner}, whose volume is unavailable", copy.id));
                }
                CopyState::Standby if elsewhere(report, copy, copy.state).is_some_and(|it| it.since.is_some()) => {}
                CopyState::Standby if current.is_some_and(|it| open_nodes.iter().any(|open| *open != it.node)) => {
                    self.awaited_standbys.push(format!("the standby of {owner}"));
                }
                CopyState::Standby => {
                    self.dropped.push(format!("the standby of {owner}, which no other node can take"))
                }
                CopyState::Deleted | CopyState::Replaced => {
                    self.dropped.push(format!("the deleted or replaced files of {owner}, which were kept for an undo"));
                }
                CopyState::Moved | CopyState::Arriving => {}
            }
        }
    }

    /// Adds a pushed image if the node has it and none of the other nodes that are ready does.
    pub fn add_image(&mut self, node: &str, namespace: &str, image: &PushedImage, ready: &[&str], can_copy: bool) {
        let is_on = |name: &str| image.keeper(name).is_some_and(|keeper| keeper.manifest == image.spec.manifest);
        if image.is_pulled() || !is_on(node) || ready.iter().copied().any(is_on) {
            return;
        }

        let list = if can_copy { &mut self.awaited_images } else { &mut self.unique };
        let entry = format!("the pushed image {} of namespace {namespace}", image_label(image));
        if !list.contains(&entry) {
            list.push(entry);
        }
    }
}

/// Whether a node has reported the newest copy of a volume, at the place that its PV specifies.
pub fn is_available(report: &CopyReport, handle: &str) -> bool {
    report.volumes.get(handle) == Some(&VolumeStanding::Intact)
        && report.copies.iter().any(|copy| is_seen(copy, handle, CopyState::InUse))
}

/// Returns the name that the user has pushed and a short digest, which are the same for an image and its pinned tag.
fn image_label(image: &PushedImage) -> String {
    let reference = format!("{}@{}", image.spec.image, image.spec.manifest);
    let original = unpinned(&reference).and_then(|(name, _)| complete_name(name));
    let name = original.as_ref().unwrap_or(&image.spec.image);

    format!("{name} ({:.12})", image.spec.manifest.trim_start_matches("sha256:"))
}

/// Finds a copy of the same volume on another node.
fn elsewhere<'a>(report: &'a CopyReport, own: &ListedCopy, state: CopyState) -> Option<&'a ListedCopy> {
    report.copies.iter().find(|other| other.node != own.node && is_seen(other, &own.handle, state))
}

/// Whether a node has reported `other` as a copy of that volume. A copy on a silent node has no ID.
fn is_seen(other: &ListedCopy, handle: &str, state: CopyState) -> bool {
    other.handle == handle && other.state == state && !other.id.is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn verdict(data: &DataOnMachine) -> &'static str {
        let lists = [
            ("unique", &data.unique),
            ("awaited", &data.awaited_images),
            ("awaited", &data.awaited_standbys),
            ("dropped", &data.dropped),
        ];
        lists.into_iter().find(|(_, list)| !list.is_empty()).map_or("safe", |(name, _)| name)
    }

    /// Parses `NODE:STATE`. The node `down` is silent.
    fn copy(text: &str) -> ListedCopy {
        let (node, state) = text.split_once(':').unwrap();
        let id = if node == "down" { "" } else { node };
        let copy = json!({
            "id": id, "node": node, "handle": "pv", "generation": 1, "state": state, "isEmpty": false,
            "since": "2027-01-01T00:00:00Z",
        });
        from_value(copy).unwrap()
    }

    #[test]
    fn a_copy_may_go_only_if_its_volume_is_seen_elsewhere() {
        let cases: [(&str, &[&str], &str); 8] = [
            ("a:Moved b:InUse", &["b"], "safe"),
            ("a:Moved down:InUse", &["b"], "unique"),
            ("a:Unused b:InUse", &["b"], "unique"),
            ("a:Standby down:InUse", &["b"], "unique"),
            ("a:Standby b:InUse", &["b"], "dropped"),
            ("a:Standby b:InUse", &["b", "c"], "awaited"),
            ("a:Standby b:InUse c:Standby", &["b", "c"], "safe"),
            ("a:Replaced a:InUse", &["b"], "dropped"),
        ];
        for (copies, open_nodes, expected) in cases {
            let volumes = [("pv".to_owned(), VolumeStanding::Intact)].into();
            let report = CopyReport { copies: copies.split(' ').map(copy).collect(), volumes, ..Default::default() };

            let mut data = DataOnMachine::default();
            data.add_copies("a", &report, open_nodes);
            assert_eq!(verdict(&data), expected, "{copies}");
        }
    }

    #[test]
    fn an_image_is_safe_when_a_ready_node_has_its_current_manifest() {
        let nodes = [("a", "2"), ("b", "2"), ("c", "1")].map(|(name, it)| json!({"name": name, "manifest": it}));
        let image = json!({"spec": {"image": "web:1", "manifest": "2"}, "status": {"nodes": nodes}});
        let image: PushedImage = from_value(image).unwrap();

        for (ready, can_copy, expected) in [("b", true, "safe"), ("c", true, "awaited"), ("c", false, "unique")] {
            let mut data = DataOnMachine::default();
            data.add_image("a", "shop", &image, &[ready], can_copy);
            assert_eq!(verdict(&data), expected, "{ready}");
        }
    }

    #[test]
    fn an_image_and_its_pinned_tag_are_listed_once() {
        let manifest = "sha256:0123456789abcdef";
        let status = json!({"nodes": [{"name": "a", "manifest": manifest}]});

        let mut data = DataOnMachine::default();
        for name in ["copepod.local/web:1--0123456789ab", "copepod.local/web:1"] {
            let image = json!({"spec": {"image": name, "manifest": manifest}, "status": status});
            data.add_image("a", "shop", &from_value::<PushedImage>(image).unwrap(), &[], false);
        }
        assert_eq!(data.unique, ["the pushed image copepod.local/web:1 (0123456789ab) of namespace shop"]);
    }
}
