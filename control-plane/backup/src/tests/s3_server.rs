//! As much of S3 as a repository needs, in memory. It has the bucket `bucket`, knows the access key `key`, and lists two
//! objects a page.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
};

use copepod_api::percent_encoding::decode;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    fails_next: bool,
}

pub struct S3Server {
    pub endpoint: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3Server {
    pub fn start() -> S3Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server =
            S3Server { endpoint: format!("http://{}", listener.local_addr().unwrap()), bucket: Arc::default() };
        let bucket = server.bucket.clone();
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve(stream, &bucket))));
        server
    }

    pub fn fail_next(&self) {
        self.bucket.lock().unwrap().fails_next = true;
    }

    pub fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        self.bucket.lock().unwrap().objects.clone()
    }
}

fn serve(mut stream: TcpStream, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let headers: BTreeMap<&str, &str> = head.iter().filter_map(|line| line.split_once(": ")).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let Some((method, rest)) = head.first().and_then(|line| line.split_once(' ')) else { return Ok(()) };
    let (status, body) = bucket.lock().unwrap().answer(method, rest.split(' ').next().unwrap(), &headers, body);
    write!(stream, "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len())?;
    stream.write_all(&body)
}

impl Bucket {
    fn answer(&mut self, method: &str, target: &str, headers: &BTreeMap<&str, &str>, body: Vec<u8>) -> (u16, Vec<u8>) {
        let error = |status: u16, code: &str| (status, format!("<Error><Code>{code}</Code></Error>").into_bytes());
        if std::mem::take(&mut self.fails_next) {
            return error(503, "SlowDown");
        }
        if !headers["authorization"].contains("Credential=key/") {
            return error(403, "InvalidAccessKeyId");
        }
        if let Some(query) = target.strip_prefix("/bucket?") {
            return (200, self.list(query).into_bytes());
        }
        let Some(key) = target.strip_prefix("/bucket/").and_then(decode) else { return error(404, "NoSuchBucket") };
        let range = headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        match (method, self.objects.get(&key), range) {
            ("PUT", ..) => drop(self.objects.insert(key, body)),
            ("DELETE", ..) => drop(self.objects.remove(&key)),
            (_, None, _) => return error(404, "NoSuchKey"),
            (_, Some(bytes), None) => return (200, bytes.clone()),
            (_, Some(bytes), Some((first, last))) => {
                return (206, bytes[first.parse::<usize>().unwrap()..=last.parse().unwrap()].to_vec());
            }
        }
        (200, Vec::new())
    }

    fn list(&self, query: &str) -> String {
        let query: BTreeMap<&str, &str> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        let [prefix, from] =
            ["prefix", "continuation-token"].map(|name| decode(query.get(name).unwrap_or(&"")).unwrap());
        let mut objects = self.objects.range(from..).filter(|(key, _)| key.starts_with(&prefix));
        let mut page = String::new();
        for (key, bytes) in objects.by_ref().take(2) {
            page += &format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", bytes.len());
        }
        let next = objects.next().map(|(key, _)| format!("<NextContinuationToken>{key}</NextContinuationToken>"));
        format!("<IsTruncated>{}</IsTruncated>{}{page}", next.is_some(), next.unwrap_or_default()).replace('&', "&amp;")
    }
}
