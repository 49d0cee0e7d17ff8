//! Tells whether a node's revision belongs to this cluster's history.
//!
//! A server that is put back to an older copy, such as a VM snapshot, assigns the same revisions again to other changes. The
//! events after a node's revision are then not what the node lacks. So each delta names the state that it was computed from,
//! by its revision and time, and a node goes on from its revision only if the last such mark is found here.

use copepod_api::{Revision, Timestamp};
use copepod_proto::nodes::{Hello, HistoryMark};
use copepod_store::View;

pub fn of(view: &View) -> Option<HistoryMark> {
    Some(HistoryMark { revision: view.revision().0, nanoseconds: nanoseconds(view.at()) })
}

/// The revision after which a node is sent what has changed; zero if it is to get everything.
pub fn resume_revision(hello: &Hello, time_of: impl Fn(Revision) -> Option<Timestamp>) -> Revision {
    let is_found = |mark: HistoryMark| time_of(Revision(mark.revision)).map(nanoseconds) == Some(mark.nanoseconds);
    if hello.mark.is_some_and(is_found) { Revision(hello.revision) } else { Revision::ZERO }
}

/// Exact until the year 2262. Later times wrap around, which keeps them apart as well.
fn nanoseconds(time: Timestamp) -> i64 {
    time.as_nanosecond() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_resumes_only_in_the_history_that_it_knows() {
        let time_of = |revision: Revision| (revision == Revision(9)).then(|| Timestamp::from_nanosecond(5).unwrap());
        let resumes = |mark| resume_revision(&Hello { revision: 8, mark, ..Hello::default() }, time_of).0;
        assert_eq!(resumes(Some(HistoryMark { revision: 9, nanoseconds: 5 })), 8);
        assert_eq!(resumes(Some(HistoryMark { revision: 9, nanoseconds: 4 })), 0, "the revision was used again");
        assert_eq!(resumes(Some(HistoryMark::default())), 0, "the agent was restarted");
        assert_eq!(resumes(None), 0);
    }
}
