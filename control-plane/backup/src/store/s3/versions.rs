//! Recovers deleted objects in a versioned bucket.
//!
//! There, a deletion only puts a delete marker on top of an object, and Object Lock permits that. Deleting the marker by
//! its version id makes the object visible again.

use std::io;

use copepod_api::percent_encoding::encode;
use copepod_archive::malformed;

use super::{S3Call, S3Store, errors::element};

/// Each deletion adds a marker, and a pass removes the top one of each object.
const PASSES_MAX: usize = 100;

#[derive(Debug, PartialEq, Eq)]
struct DeleteMarker {
    name: String,
    version: String,
}

impl S3Store {
    /// Removes the markers that hide objects whose names begin with `start`. Returns the number of those objects.
    pub(super) fn remove_delete_markers(&self, start: &str) -> io::Result<usize> {
        let mut n_objects = 0;
        for _ in 0..PASSES_MAX {
            let markers = self.current_markers(start)?;
            if markers.is_empty() {
                return Ok(n_objects);
            }

            n_objects = n_objects.max(markers.len());
            for DeleteMarker { name, version } in markers {
                let query = format!("versionId={}", encode(&version));
                self.call(&S3Call { query: &query, ..S3Call::about("DELETE", &name) })?;
            }
        }
        Err(io::Error::other("objects still have delete markers: stop whatever deletes them, and try again"))
    }

    fn current_markers(&self, start: &str) -> io::Result<Vec<DeleteMarker>> {
        let prefix = encode(&format!("{}{start}", self.address.prefix));
        let mut query = format!("prefix={prefix}&versions=");
        let mut markers = Vec::new();
        loop {
            let page = self.call(&S3Call { name: None, query: &query, ..S3Call::about("GET", "") })?.into_body();
            let page = String::from_utf8_lossy(&page);
            markers.extend(current_markers_in(&page, &self.address.prefix).ok_or_else(invalid_listing)?);
            if element(&page, "IsTruncated").as_deref() == Some("false") {
                return Ok(markers);
            }

            // The signature needs the parameters in alphabetical order.
            let key = encode(&element(&page, "NextKeyMarker").ok_or_else(invalid_listing)?);
            let version = element(&page, "NextVersionIdMarker").filter(|version| !version.is_empty());
            let version = version.map(|it| format!("&version-id-marker={}", encode(&it))).unwrap_or_default();
            let next = format!("key-marker={key}&prefix={prefix}{version}&versions=");
            if std::mem::replace(&mut query, next) == query {
                return Err(invalid_listing());
            }
        }
    }
}

fn invalid_listing() -> io::Error {
    malformed("invalid listing of versions from S3; the store may not support versioning")
}

fn current_markers_in(page: &str, prefix: &str) -> Option<Vec<DeleteMarker>> {
    let mut markers = Vec::new();
    for rest in page.split("<DeleteMarker>").skip(1) {
        // The id of a neighbouring version must never be taken, because deleting that would destroy data.
        let (marker, _) = rest.split_once("</DeleteMarker>")?;
        if element(marker, "IsLatest")? == "true" {
            let name = element(marker, "Key")?.strip_prefix(prefix)?.to_owned();
            markers.push(DeleteMarker { name, version: element(marker, "VersionId")? });
        }
    }
    Some(markers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_markers_that_hide_an_object_are_taken() {
        let page = "<DeleteMarker><Key>p/a</Key><VersionId>1</VersionId><IsLatest>true</IsLatest></DeleteMarker>\
                    <Version><Key>p/b</Key><VersionId>2</VersionId><IsLatest>true</IsLatest></Version>\
                    <DeleteMarker><Key>p/b</Key><VersionId>3</VersionId><IsLatest>false</IsLatest></DeleteMarker>";
        assert_eq!(current_markers_in(page, "p/").unwrap(), [DeleteMarker { name: "a".into(), version: "1".into() }]);
        assert_eq!(current_markers_in(&page.replace("<VersionId>1</VersionId>", ""), "p/"), None);
    }
}
