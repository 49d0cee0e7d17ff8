//! The text of an object in memory: plain or compressed.
//!
//! A cluster has many pods with nearly the same text. Compressed with a dictionary of similar objects, a pod takes a
//! tenth of its size. So an object that has not changed for a while may be packed in place, for all views and events
//! that share it. Reading a packed object gives a copy that equals the stored text byte for byte. That takes a few
//! microseconds and decodes no JSON.

use std::{
    cell::RefCell,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, DCtx, DDict, compress_bound, get_frame_content_size};

use crate::Object;

/// The fastest of the usual levels: the savings come from the dictionary, which every level uses.
const COMPRESSION_LEVEL: i32 = 1;

/// No object is larger. A frame that claims to be was not written here.
const SIZE_MAX: u64 = 64 * 1024 * 1024;

/// An object is packed only if that saves at least one byte in this many.
const GAIN_MIN: usize = 4;

const CACHE_LINE_BYTES: usize = 64;

/// How many cache lines of a text are preloaded. The processor reads ahead in longer texts automatically.
const PRELOADED_LINES: usize = 32;

thread_local! {
    static UNPACKER: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// A dictionary made of sample objects of a kind. Each packed object keeps the dictionary that it was packed with.
pub struct CompressionDictionary {
    samples: Box<[u8]>,
    reading: DDict<'static>,
}

impl CompressionDictionary {
    pub fn new(samples: &[u8]) -> CompressionDictionary {
        CompressionDictionary { samples: samples.into(), reading: DDict::create(samples) }
    }

    /// The bytes that the dictionary was made from. A dictionary made from the same bytes unpacks the same objects.
    pub fn samples(&self) -> &[u8] {
        &self.samples
    }
}

/// Packs objects that resemble its samples.
pub struct DictionaryPacker {
    dictionary: Arc<CompressionDictionary>,
    writing: CDict<'static>,
    context: CCtx<'static>,
    frame: Vec<u8>,
}

/// The result of packing an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackOutcome {
    /// The text takes this many bytes now.
    Packed(usize),
    /// The object was packed before.
    Already,
    /// The object differs too much from the samples.
    Incompressible,
}

impl DictionaryPacker {
    /// Later samples are cheaper to refer to.
    pub fn new(samples: &[u8]) -> DictionaryPacker {
        DictionaryPacker {
            dictionary: Arc::new(CompressionDictionary::new(samples)),
            writing: CDict::create(samples, COMPRESSION_LEVEL),
            context: CCtx::create(),
            frame: Vec::new(),
        }
    }

    pub fn pack(&mut self, object: &Object) -> PackOutcome {
        let Some(text) = object.held().plain() else { return PackOutcome::Already };
        self.frame.clear();
        self.frame.reserve(compress_bound(text.len()));
        let packed = self.context.compress_using_cdict(&mut self.frame, &text, &self.writing);
        let is_worth_it = packed.is_ok() && self.frame.len() + text.len() / GAIN_MIN <= text.len();
        // The plain text is dropped only if the frame reproduces it byte for byte.
        if !is_worth_it || unpacked(&self.frame, text.len(), &self.dictionary).is_none_or(|copy| copy != text) {
            return PackOutcome::Incompressible;
        }
        object
            .held()
            .set(ObjectText::Packed { frame: self.frame.as_slice().into(), dictionary: self.dictionary.clone() });
        PackOutcome::Packed(self.frame.len())
    }
}

fn unpacked(frame: &[u8], size: usize, dictionary: &CompressionDictionary) -> Option<Bytes> {
    let mut text = Vec::with_capacity(size);
    UNPACKER
        .with_borrow_mut(|context| context.decompress_using_ddict(&mut text, frame, &dictionary.reading))
        .is_ok_and(|written| written == size)
        .then(|| text.into())
}

/// The text of an object, plain or packed.
#[derive(Clone)]
pub enum ObjectText {
    Plain(Bytes),
    /// A zstd frame.
    Packed {
        frame: Box<[u8]>,
        dictionary: Arc<CompressionDictionary>,
    },
}

impl ObjectText {
    /// The plain text; `None` if the frame was made with another dictionary, or is damaged.
    pub fn text(&self) -> Option<Bytes> {
        match self {
            ObjectText::Plain(text) => Some(text.clone()),
            ObjectText::Packed { frame, dictionary } => {
                let size = get_frame_content_size(frame).ok().flatten().filter(|size| *size <= SIZE_MAX)?;
                unpacked(frame, size as usize, dictionary)
            }
        }
    }
}

pub(crate) struct TextCell(Mutex<ObjectText>);

impl TextCell {
    pub fn new(text: Bytes) -> TextCell {
        ObjectText::Plain(text).into()
    }

    /// The plain text; `size` is its length in bytes.
    pub fn text(&self, size: usize) -> Bytes {
        match &*self.form() {
            ObjectText::Plain(text) => text.clone(),
            ObjectText::Packed { frame, dictionary } => {
                unpacked(frame, size, dictionary).expect("a frame that was read when it was made is read again")
            }
        }
    }

    /// Calls `read` with the plain text, under the lock unless the text is packed.
    pub fn with_text<T>(&self, size: usize, read: impl FnOnce(&[u8]) -> T) -> T {
        if let ObjectText::Plain(text) = &*self.form() {
            return read(text);
        }
        read(&self.text(size))
    }

    /// Loads the beginning of each text into the processor's cache. Cells that are in use are skipped.
    pub fn preload<'a>(cells: impl Iterator<Item = &'a TextCell>) {
        // Locking waits for all earlier loads, so the locks are taken first.
        let forms: Vec<_> = cells.filter_map(|cell| cell.0.try_lock().ok()).collect();

        let mut checksum = 0;
        for form in &forms {
            let bytes: &[u8] = match &**form {
                ObjectText::Plain(text) => text,
                ObjectText::Packed { frame, .. } => frame,
            };
            for byte in bytes.iter().step_by(CACHE_LINE_BYTES).take(PRELOADED_LINES) {
                checksum ^= *byte;
            }
        }
        std::hint::black_box(checksum);
    }

    /// How many bytes the text takes in memory.
    pub fn size(&self) -> usize {
        match &*self.form() {
            ObjectText::Plain(text) => text.len(),
            ObjectText::Packed { frame, .. } => frame.len(),
        }
    }

    /// The text if it is not packed.
    pub fn plain(&self) -> Option<Bytes> {
        match &*self.form() {
            ObjectText::Plain(text) => Some(text.clone()),
            ObjectText::Packed { .. } => None,
        }
    }

    fn set(&self, form: ObjectText) {
        // The old text is freed after the lock is released, so that readers do not wait for it.
        let former = std::mem::replace(&mut *self.form(), form);
        drop(former);
    }

    pub fn form(&self) -> MutexGuard<'_, ObjectText> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<ObjectText> for TextCell {
    fn from(form: ObjectText) -> TextCell {
        TextCell(Mutex::new(form))
    }
}

impl Clone for TextCell {
    fn clone(&self) -> TextCell {
        self.form().clone().into()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::{EncodedObject, Key, Revision, resource};

    fn object(name: &str, said: &str) -> Arc<Object> {
        let container = json!({
            "name": "web", "image": "registry.example/web:1", "env": [{"name": "SAID", "value": said}],
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}}, "imagePullPolicy": "IfNotPresent",
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
        });
        let body = EncodedObject::encode(&json!({
            "apiVersion": "v1", "kind": "Pod", "spec": {"containers": [container], "restartPolicy": "Always"},
            "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": "web"}},
        }));
        Arc::new(Object::store(Key::new(resource::PODS, "default", name), &body, Revision(7)).unwrap())
    }

    fn packer() -> DictionaryPacker {
        DictionaryPacker::new(&[object("one", "a").bytes(), object("other", "b").bytes()].concat())
    }

    #[test]
    fn a_packed_object_is_read_as_it_was_stored() {
        let pod = object("web-5d4f", "c");
        let (text, body) = (pod.bytes(), pod.body());
        let PackOutcome::Packed(size) = packer().pack(&pod) else { panic!("it resembles the samples") };
        assert!(size * 5 < text.len(), "{size} of {}", text.len());
        assert_eq!((pod.held_size(), pod.size()), (size, text.len()));
        assert_eq!((pod.bytes(), pod.body(), pod.uncached().bytes()), (text.clone(), body, text.clone()));
        assert_eq!(pod.at(Revision(1234)).value()["metadata"]["resourceVersion"], "1234");
        assert_eq!(pod.decoded::<Pod>().unwrap().metadata.name.as_deref(), Some("web-5d4f"));
        assert_eq!(packer().pack(&pod), PackOutcome::Already);
        assert_eq!(pod.held_size(), size, "reading does not unpack it for good");

        let unpacked = pod.unpacked();
        assert_eq!((unpacked.held_size(), unpacked.bytes(), unpacked.revision), (text.len(), text, pod.revision));
        assert!(Arc::ptr_eq(&unpacked, &unpacked.unpacked()), "one that is not packed is not copied");
    }

    #[test]
    fn an_object_is_restored_as_it_was_held() {
        let pod = object("web-5d4f", "c");
        let restored = |form: ObjectText, revision| Object::restore(pod.key.clone(), revision, pod.gap(), form);
        let plain = restored(pod.form(), pod.revision).unwrap();
        assert_eq!((plain.bytes(), plain.body(), &plain.meta), (pod.bytes(), pod.body(), &pod.meta));

        packer().pack(&pod);
        let ObjectText::Packed { frame, dictionary } = pod.form() else { panic!("it is packed") };
        let again = Arc::new(CompressionDictionary::new(dictionary.samples()));
        let packed = restored(ObjectText::Packed { frame: frame.clone(), dictionary: again }, pod.revision).unwrap();
        assert_eq!((packed.held_size(), packed.size()), (pod.held_size(), pod.size()));
        assert_eq!((packed.bytes(), packed.body(), &packed.meta), (pod.bytes(), pod.body(), &pod.meta));

        let refused = |form, revision| restored(form, revision).unwrap_err().to_string();
        assert!(refused(pod.form(), Revision(8)).contains("different revision"));
        let other = Arc::new(CompressionDictionary::new(b"something else"));
        for form in
            [ObjectText::Packed { frame, dictionary: other }, ObjectText::Packed { frame: Box::default(), dictionary }]
        {
            assert!(refused(form, pod.revision).contains("failed to decompress"));
        }
    }

    #[test]
    fn what_says_something_else_is_held_as_it_is() {
        let mut state = 1u64;
        let mut noise = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            char::from(b'!' + (state >> 33) as u8 % 90)
        };
        let noise: String = (0..4_000).map(|_| noise()).collect();
        let pod = object("odd", &noise);
        let text = pod.bytes();
        assert_eq!(DictionaryPacker::new(b"").pack(&pod), PackOutcome::Incompressible);
        assert_eq!((pod.held_size(), pod.bytes()), (text.len(), text));
    }

    #[test]
    fn an_object_can_be_read_while_it_is_packed() {
        let mut packer = packer();
        let pods: Vec<_> = (0..200).map(|number| object(&format!("web-{number}"), "c")).collect();
        let texts: Vec<_> = pods.iter().map(|pod| pod.bytes()).collect();
        std::thread::scope(|scope| {
            scope.spawn(|| pods.iter().for_each(|pod| assert!(matches!(packer.pack(pod), PackOutcome::Packed(_)))));
            for _ in 0..20 {
                assert!(pods.iter().zip(&texts).all(|(pod, text)| pod.bytes() == text));
            }
        });
        assert!(pods.iter().zip(&texts).all(|(pod, text)| pod.bytes() == text));
    }

    proptest! {
        #[test]
        fn every_object_is_read_as_it_was_stored(samples in any::<Vec<u8>>(), said in ".{0,2000}") {
            let pod = object("any", &said);
            let text = pod.bytes();
            let packing = DictionaryPacker::new(&samples).pack(&pod);
            prop_assert_eq!(pod.held_size() == pod.size(), packing == PackOutcome::Incompressible);
            Object::preload(&[pod.clone(), pod.clone()]);
            prop_assert_eq!(pod.with_text(<[u8]>::to_vec), text.to_vec());
            prop_assert_eq!(pod.bytes(), text);
        }
    }
}
