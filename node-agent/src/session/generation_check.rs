//! Keeps the node from obeying the former servers of a cluster that was recovered or restored.

use copepod_api::{ClusterGeneration, GenerationRelation, Revision};
use copepod_cluster_client::{SealedGeneration, ServerDialer};
use tonic::metadata::MetadataMap;

const JOIN_AGAIN: &str = "If that server is the right one, delete identity/membership.json in the agent's data directory \
                          and start it with a new token; its volumes stay";

/// Whether a server may give this node its assignments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStanding {
    Current,
    /// The server names no generation, as up to version 0.2.0, and the cluster has had more than one. The revision of the
    /// first delta decides.
    Unproven,
}

pub fn name_generation(dial: &dyn ServerDialer, request: &mut MetadataMap) {
    if let Some(Ok(known)) = dial.generation().map(|known| known.to_string().parse()) {
        request.insert(SealedGeneration::METADATA, known);
    }
}

/// Judges a server by its response to the request for a session, and remembers its generation. An error says why it is refused.
pub fn check_response(dial: &dyn ServerDialer, response: &MetadataMap) -> Result<ServerStanding, String> {
    let named = response.get(SealedGeneration::METADATA).and_then(|text| text.to_str().ok()?.parse().ok());
    let standing = judge(named.as_ref(), dial.generation().as_ref())?;
    if named.is_some() {
        dial.keep_generation(named);
    }
    Ok(standing)
}

fn judge(named: Option<&SealedGeneration>, known: Option<&SealedGeneration>) -> Result<ServerStanding, String> {
    let Some(SealedGeneration { generation: known, .. }) = known else { return Ok(ServerStanding::Current) };
    let Some(SealedGeneration { generation: named, .. }) = named else {
        return Ok(if known.number > 0 { ServerStanding::Unproven } else { ServerStanding::Current });
    };
    match named.relation_to(known) {
        GenerationRelation::Same | GenerationRelation::Later => Ok(ServerStanding::Current),
        GenerationRelation::Earlier => Err(superseded()),
        GenerationRelation::OtherCluster => Err(format!(
            "the server belongs to cluster {}, and this node to cluster {}. {JOIN_AGAIN}",
            named.cluster_id, known.cluster_id
        )),
    }
}

/// Judges an unproven server by the revision that it has sent. Revisions jump with each recovery, in every version.
pub fn check_revision(dial: &dyn ServerDialer, sent: Revision, own: Revision) -> Result<(), String> {
    match ClusterGeneration::jumps_before(sent).cmp(&ClusterGeneration::jumps_before(own)) {
        std::cmp::Ordering::Less => return Err(superseded()),
        std::cmp::Ordering::Equal => (),
        // An earlier release has recovered the cluster. Its generation is not known until that is upgraded.
        std::cmp::Ordering::Greater => dial.keep_generation(None),
    }
    Ok(())
}

fn superseded() -> String {
    format!("the server has the state from before the cluster was recovered or restored. {JOIN_AGAIN}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_follows_the_latest_generation_of_its_own_cluster() {
        let standing = |named: &str, known: &str| {
            let read = |text: &str| format!("{text} seal").parse().ok();
            judge(read(named).as_ref(), read(known).as_ref()).ok()
        };
        for (named, known) in [("ab.5", "ab.5"), ("ab.6", "ab.5"), ("ab.5", ""), ("", ""), ("", "ab.0")] {
            assert_eq!(standing(named, known), Some(ServerStanding::Current), "{named} beside {known}");
        }
        assert_eq!(standing("", "ab.5"), Some(ServerStanding::Unproven));
        assert_eq!(standing("ab.4", "ab.5"), None);
        assert_eq!(standing("cd.9", "ab.5"), None);
    }
}
