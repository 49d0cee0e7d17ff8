//! Searches one server's files, newest event first.

use std::{collections::HashSet, fs, io};

use serde::{Deserialize, Serialize};

use crate::{AuditEvent, AuditLog, AuditObjectRef, OBJECTS_ANNOTATION, files};

/// An answer ends after so many bytes of events, whatever its limit.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Gaps do not count towards the limit of a query, so that they cannot crowd out the events that were asked for.
const GAPS_MAX: usize = 100;

/// Empty fields select everything.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditQuery {
    pub object: AuditObjectRef,
    /// The authenticated or the impersonated user.
    pub user: String,
    pub verbs: Vec<String>,
    pub refused: bool,
    /// Times as events have them, which sort as text.
    pub since: String,
    pub until: String,
    pub limit: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AuditAnswer {
    /// The last event of each request, and the gaps. Newest first.
    pub events: Vec<AuditEvent>,
    /// Older events match too.
    pub has_more: bool,
    /// The time of the oldest event, if the query reaches back beyond it and older ones were removed.
    pub begins: Option<String>,
    pub problem: Option<String>,
}

impl AuditQuery {
    fn matches(&self, event: &AuditEvent) -> bool {
        let wanted = &self.object;
        let is = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
        // A request for a collection reaches each object in it.
        let reaches_all = event.verb != "create";
        let is_object = |found: &AuditObjectRef| {
            let is_everywhere = reaches_all && found.name.is_empty() && !wanted.resource.is_empty();
            (wanted.resource.is_empty() || (&wanted.api_group, &wanted.resource) == (&found.api_group, &found.resource))
                && is(&wanted.subresource, &found.subresource)
                && (is(&wanted.namespace, &found.namespace) || is_everywhere && found.namespace.is_empty())
                && (is(&wanted.name, &found.name) || reaches_all && found.name.is_empty())
        };
        let mut named = event.annotations.get(OBJECTS_ANNOTATION).into_iter().flat_map(|all| all.split(','));
        let is_backup = event.request_uri.split('?').next() == Some("/copepod/v1/backup");
        let is_any_object = [&wanted.resource, &wanted.namespace, &wanted.subresource].iter().all(|it| it.is_empty());
        let impersonated = event.impersonated_user.as_ref().map(|user| &*user.username);
        (is(&self.user, &event.user.username) || impersonated == Some(&*self.user))
            && (self.verbs.is_empty() || self.verbs.contains(&event.verb))
            && (!self.refused || event.is_refusal())
            && (is_any_object
                || event.object_ref.as_ref().is_some_and(is_object)
                || is_backup && !wanted.resource.is_empty() && wanted.subresource.is_empty()
                || named.any(|path| is_object(&AuditObjectRef::of_path(path))))
    }
}

impl AuditLog {
    /// Blocks.
    pub fn search(&self, query: &AuditQuery) -> io::Result<AuditAnswer> {
        self.flush(true);
        let mut answer = AuditAnswer { problem: self.problem(), ..AuditAnswer::default() };
        let (mut seen, mut n_bytes, mut n_gaps) = (HashSet::new(), 0, 0);
        let numbers = files::numbers(&self.directory)?;
        for number in numbers.iter().rev() {
            let text = match fs::read(files::path(&self.directory, *number)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(answer),
                text => text?,
            };
            let lines = text.rsplit(|byte| *byte == b'\n');
            // Only a crash tears a line, and a gap event says so.
            for (event, line) in lines.filter_map(|it| Some((serde_json::from_slice::<AuditEvent>(it).ok()?, it))) {
                let is_late = !query.until.is_empty() && event.request_received_timestamp > query.until;
                answer.begins = Some(event.stage_timestamp.clone());
                if event.stage_timestamp < query.since {
                    return Ok(AuditAnswer { begins: None, ..answer });
                }
                if event.is_gap() {
                    // A gap event follows the loss. So of those after `until`, the first may concern the query.
                    if is_late && answer.events.pop_if(|later| later.is_gap()).is_some() {
                        n_gaps -= 1;
                    }
                    if n_gaps < GAPS_MAX {
                        n_gaps += 1;
                        answer.events.push(event);
                    }
                } else if !is_late && query.matches(&event) && seen.insert(event.audit_id.clone()) {
                    if seen.len() > query.limit || n_bytes > ANSWER_BYTES_MAX {
                        return Ok(AuditAnswer { has_more: true, begins: None, ..answer });
                    }
                    n_bytes += line.len();
                    answer.events.push(event);
                }
            }
        }
        answer.begins.take_if(|_| numbers.first() == Some(&1));
        Ok(answer)
    }
}
