//! The body of a list, made piece by piece while the client reads, in every encoding.
//!
//! JSON is copied from the stored bytes. The other encodings parse each object, so their pieces are made beside the
//! threads that serve requests.

use std::{
    convert::Infallible,
    sync::{Arc, LazyLock},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use copepod_api::{Object, Status, StatusResult, Timestamp, decode, stored_value};
use copepod_base::task;
use copepod_protobuf::ProtobufKind;
use copepod_registry::KindEntry;
use copepod_transport::page_offset::write_piece;
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::{
    objects::shape,
    requests::{
        negotiation::{Encoding, ObjectForm, ObjectShape, ResponseFormat},
        response,
    },
};

/// Lists are sent in pieces of about this size: what a client that does not read costs.
const PIECE_BYTES: usize = 128 * 1024;

/// How many objects are loaded into the processor's cache together.
const PRELOADED_OBJECTS: usize = 32;

/// A list in protobuf begins with its length. Lists that fit into this memory together are encoded once and kept until
/// they are sent. All others are encoded twice: to be measured, and to be sent.
static KEPT_BYTES: Semaphore = Semaphore::const_new(16 << 20);

/// Threads that convert pieces: half of the cores, so that the others keep serving.
static CONVERTERS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))));

pub async fn respond(
    entry: &Arc<KindEntry>,
    objects: Vec<Arc<Object>>,
    metadata: &Value,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    let size: usize = objects.iter().map(|object| object.size()).sum();
    let format = ItemFormat::of(entry, wanted)?;
    let (entry, shape) = (entry.clone(), wanted.shape);
    let is_typed = wanted.has_typed_items() || entry.is_custom() || matches!(format, ItemFormat::Protobuf(_));
    let form = wanted.form();
    let items = Items { entry, shape, form, is_typed, format, now: Timestamp::now(), objects: objects.into(), next: 0 };
    if let ItemFormat::Protobuf(kind) = &items.format {
        return in_protobuf(kind, items.clone(), metadata, size).await;
    }
    let head = head(&items.entry, &metadata.to_string(), shape);
    if size <= PIECE_BYTES {
        let mut whole = head;
        Items { format: ItemFormat::Json, ..items }.for_each(|piece| whole.extend_from_slice(&piece));
        whole.extend_from_slice(END);
        return Ok(response::json(200, whole, wanted.encoding));
    }
    let frame = frame(head, &items.format)?;
    Ok(match items.format {
        ItemFormat::Json => {
            response::long("application/json", framed(frame, stream::iter(items.map(Ok::<_, Infallible>))))
        }
        ItemFormat::Yaml => response::long("application/yaml", framed(frame, items.converted())),
        _ => response::long("application/json", framed(frame, items.converted())),
    })
}

async fn in_protobuf(kind: &ProtobufKind, items: Items, metadata: &Value, size: usize) -> StatusResult<Response> {
    let frame = |length| copepod_protobuf::encode_list_frame(kind, metadata, length);
    if size <= PIECE_BYTES {
        let items = items.collect::<Vec<_>>().concat();
        let [head, tail] = frame(items.len());
        return Ok(response::typed(200, copepod_protobuf::MEDIA_TYPE, [head, items, tail].concat()));
    }
    let room = u32::try_from(size).ok().and_then(|size| KEPT_BYTES.try_acquire_many(size).ok());
    let (mut length, mut kept) = (0, Vec::new());
    let mut pieces = std::pin::pin!(items.clone().converted());
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(Status::internal)?;
        length += piece.len();
        kept.extend(room.is_some().then_some(piece));
    }
    let body = match room {
        Some(room) => {
            let pieces = kept.into_iter().map(move |piece| {
                let _until_the_last = &room;
                Ok::<_, Infallible>(piece)
            });
            framed(frame(length), stream::iter(pieces))
        }
        None => framed(frame(length), items.converted()),
    };
    Ok(response::long(copepod_protobuf::MEDIA_TYPE, body))
}

fn framed<E: Into<axum::BoxError> + Send + 'static>(
    frame: [Vec<u8>; 2],
    pieces: impl futures::Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Body {
    let [head, tail] = frame.map(|part| stream::iter([Ok(part.into())]));
    Body::from_stream(head.chain(pieces).chain(tail))
}

/// The end of a list in JSON, after its last item.
const END: &[u8] = b"]}";

/// A list in JSON, up to its first item.
fn head(entry: &KindEntry, metadata: &str, shape: ObjectShape) -> Vec<u8> {
    let (kind, version) = match shape {
        ObjectShape::Table(_, meta) => {
            let mut out = Vec::new();
            shape::write_table_head(&mut out, entry, meta, metadata, true);
            return out;
        }
        ObjectShape::Metadata(meta) => ("PartialObjectMetadataList".to_owned(), meta.api_version().to_owned()),
        ObjectShape::Whole => (format!("{}List", entry.kind.name), entry.kind.api_version()),
    };
    format!(r#"{{"kind":"{kind}","apiVersion":"{version}","metadata":{metadata},"items":["#).into_bytes()
}

/// What comes before and after the items: the text of a list whose only item is `null`, without that item.
fn frame(head: Vec<u8>, format: &ItemFormat) -> StatusResult<[Vec<u8>; 2]> {
    if matches!(format, ItemFormat::Json) {
        return Ok([head, END.to_vec()]);
    }
    let list: Value = serde_json::from_slice(&[&head, b"null".as_slice(), END].concat()).map_err(Status::internal)?;
    let (text, item) = match format {
        ItemFormat::Yaml => (decode::to_yaml(&list), "\n- null".to_owned()),
        _ => (format!("{list:#}\n"), format!("{PRETTY_LINE}null")),
    };
    let (before, after) = text
        .rsplit_once(&item)
        .ok_or_else(|| Status::internal("failed to encode the list: the placeholder for its items is missing"))?;
    Ok([before.into(), after.into()])
}

/// The beginning of each line of an item in indented JSON.
const PRETTY_LINE: &str = "\n    ";

#[derive(Clone)]
enum ItemFormat {
    Json,
    Pretty,
    Yaml,
    Protobuf(Arc<ProtobufKind>),
}

impl ItemFormat {
    fn of(entry: &KindEntry, wanted: &ResponseFormat) -> StatusResult<ItemFormat> {
        let kind = match (wanted.encoding, wanted.shape) {
            (Encoding::Json, _) => return Ok(ItemFormat::Json),
            (Encoding::Pretty, _) => return Ok(ItemFormat::Pretty),
            (Encoding::Yaml, _) => return Ok(ItemFormat::Yaml),
            (_, ObjectShape::Metadata(meta)) => {
                copepod_protobuf::protobuf_kind(meta.api_version(), "PartialObjectMetadata")
            }
            _ => copepod_protobuf::protobuf_kind(&entry.kind.api_version(), &entry.kind.name),
        };
        let kind =
            kind.ok_or_else(|| Status::not_acceptable(format!("{} cannot be encoded as protobuf", entry.kind.plural)))?;
        Ok(ItemFormat::Protobuf(Arc::new(kind)))
    }
}

/// The items of a list, in pieces.
#[derive(Clone)]
struct Items {
    entry: Arc<KindEntry>,
    shape: ObjectShape,
    form: ObjectForm,
    /// Whole items have `apiVersion` and `kind`.
    is_typed: bool,
    format: ItemFormat,
    now: Timestamp,
    objects: Arc<[Arc<Object>]>,
    next: usize,
}

impl Items {
    /// The pieces, each made on a thread for blocking work.
    fn converted(self) -> impl futures::Stream<Item = Result<Bytes, tokio::task::JoinError>> + Send + 'static {
        stream::try_unfold(self, async |mut items| {
            let permit = CONVERTERS.acquire().await;
            let convert = move || {
                let piece = items.next();
                drop(permit);
                piece.map(|piece| (piece, items))
            };
            task::blocking("list conversion", convert).await
        })
    }

    /// Appends one item. `scratch` is a buffer that the items of a piece share.
    fn write(&self, out: &mut Vec<u8>, scratch: &mut Vec<u8>, object: &Arc<Object>) {
        let mut value = || {
            let mut json = Vec::new();
            self.write_json(&mut json, scratch, object);
            stored_value(&json)
        };
        if self.next > 0 && matches!(self.format, ItemFormat::Json | ItemFormat::Pretty) {
            out.push(b',');
        }
        match &self.format {
            ItemFormat::Json => self.write_json(out, scratch, object),
            ItemFormat::Pretty => {
                out.extend_from_slice(format!("\n{:#}", value()).replace('\n', PRETTY_LINE).as_bytes())
            }
            ItemFormat::Yaml => {
                let text = decode::to_yaml(&Value::Array(vec![value()]));
                out.push(b'\n');
                out.extend_from_slice(text.strip_suffix('\n').unwrap_or(&text).as_bytes());
            }
            ItemFormat::Protobuf(kind) => copepod_protobuf::encode_list_item(out, kind, &value()),
        }
    }

    fn write_json(&self, out: &mut Vec<u8>, scratch: &mut Vec<u8>, object: &Arc<Object>) {
        match self.shape {
            ObjectShape::Whole if self.is_typed => {
                self.entry.with_shown_text(object, |text| shape::write_whole(out, &self.entry, text, self.form))
            }
            ObjectShape::Whole => {
                scratch.clear();
                self.entry.with_shown_text(object, |text| shape::write_untyped(scratch, text));
                shape::write_whole(out, &self.entry, scratch, self.form);
            }
            ObjectShape::Metadata(meta) => shape::write_metadata(out, &self.entry.show(object), meta),
            ObjectShape::Table(include, meta) => {
                shape::write_row(out, &self.entry, &self.entry.show(object), (include, meta, self.form), self.now)
            }
        }
    }
}

impl Iterator for Items {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.objects.get(self.next)?;

        let mut scratch = Vec::new();
        let piece = write_piece(PIECE_BYTES + PIECE_BYTES / 4, |out| {
            while let Some(object) = self.objects.get(self.next).filter(|_| out.len() < PIECE_BYTES) {
                if self.next.is_multiple_of(PRELOADED_OBJECTS) {
                    let end = self.objects.len().min(self.next + PRELOADED_OBJECTS);
                    Object::preload(&self.objects[self.next..end]);
                }
                self.write(out, &mut scratch, object);
                self.next += 1;
            }
        });
        Some(piece)
    }
}
