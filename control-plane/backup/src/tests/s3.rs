//! Repositories in a bucket, and the responses that Amazon documents.

use super::{s3_server::S3Server, *};

#[test]
fn a_bucket_holds_nothing_readable_and_opens_with_the_password_only() {
    let (cluster, server) = (Cluster::new(), S3Server::start());
    let store = |location: &str, access_key_id: &str| server.store(location, access_key_id);
    let place = "bucket/of a&b";
    let repository = BackupRepository::open_or_create(store(place, "key"), Some("right")).unwrap();
    cluster.save(&repository);
    fs::write(cluster.path("a/name"), "another secret").unwrap();
    server.fail("PUT", "packs/", 1, 503, "SlowDown", "");
    let (id, _) = cluster.save(&repository);
    assert_eq!(repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap().n_backups, 1);
    assert_eq!(
        read(&BackupRepository::open(store(place, "key"), Some("right")).unwrap(), &id).unwrap(),
        present(&cluster)
    );
    let objects = server.objects();
    assert_eq!(
        objects.len(),
        9,
        "the key header and its copy, owner, manifest, state, and a tree and a pack for each volume: {:?}",
        objects.keys()
    );
    assert!(!objects.values().any(|bytes| bytes.windows(6).any(|word| word == b"secret")));
    for (location, key, password, why) in [
        (place, "key", Some("wrong"), "wrong password"),
        (place, "key", None, "--password-file"),
        (place, "other", Some("right"), "403 Forbidden: InvalidAccessKeyId"),
        ("other", "key", Some("right"), "NoSuchBucket"),
    ] {
        let error = BackupRepository::open_or_create(store(location, key), password).err().unwrap().to_string();
        assert!(error.contains(why), "{error}");
    }
    cluster.repository();
    let plain = BackupRepository::open(Arc::new(DirectoryStore(cluster.path("repository"))), Some("right"));
    assert!(plain.err().unwrap().to_string().contains("not encrypted"));
}

#[test]
fn a_listing_that_is_taken_for_an_object_blames_the_endpoint() {
    let server = S3Server::start();
    let store = server.store("bucket", "key");
    server.fail("GET", "", 1, 404, "NoSuchKey", "");

    let error = store.list("").unwrap_err().to_string();
    assert!(error.contains("--s3-endpoint contains the bucket's name"), "{error}");

    let error = store.get("missing", None).unwrap_err().to_string();
    assert!(!error.contains("--s3-endpoint"), "{error}");
}

#[test]
fn transient_errors_are_retried_a_limited_number_of_times() {
    let server = S3Server::start();
    let store = server.store("bucket", "key");
    for (status, code) in [(400, "RequestTimeout"), (409, "OperationAborted"), (200, "InternalError")] {
        server.fail("PUT", "", 1, status, code, "");
        store.put(code, b"x".to_vec()).unwrap();
        assert!(server.objects().contains_key(code));
    }
    server.fail("PUT", "", 3, 503, "SlowDown", "");
    assert_eq!(store.put("a", b"x".to_vec()).unwrap_err().kind(), io::ErrorKind::Other);
    server.fail("PUT", "", 1, 403, "AccessDenied", "");
    assert_eq!(store.put("a", b"x".to_vec()).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    store.put("a", b"<Error><Code>SlowDown</Code></Error>".to_vec()).unwrap();
    assert!(store.get("a", None).unwrap().starts_with(b"<Error>"));
}

#[test]
fn the_client_takes_over_the_stores_clock_and_region_and_follows_a_temporary_redirect() {
    let (server, other) = (S3Server::start(), S3Server::start());
    let store = server.store("bucket", "key");
    server.fail("PUT", "", 1, 403, "RequestTimeTooSkewed", "date: Sat, 01 Mar 2031 10:00:00 GMT");
    store.put("a", b"x".to_vec()).unwrap();
    server.fail("PUT", "", 1, 400, "AuthorizationHeaderMalformed", "x-amz-bucket-region: eu-west-1");
    store.put("a", b"x".to_vec()).unwrap();
    store.get("a", None).unwrap();
    assert!(server.last_request().contains("Credential=key/20310301/eu-west-1/s3/"), "{}", server.last_request());

    server.fail("PUT", "", 1, 307, "TemporaryRedirect", &format!("location: {}/bucket/b", other.endpoint));
    store.put("b", b"moved".to_vec()).unwrap();
    assert_eq!((other.objects()["b"].as_slice(), server.objects().get("b")), (&b"moved"[..], None));
    server.fail("GET", "", 1, 301, "PermanentRedirect", "x-amz-bucket-region: ap-south-1");
    assert!(store.get("a", None).unwrap_err().to_string().contains("in region ap-south-1"));
    server.fail("GET", "", 100, 307, "TemporaryRedirect", "location: /bucket/a");
    assert!(store.get("a", None).unwrap_err().to_string().contains("307"));
}

#[test]
fn uploads_have_a_checksum_and_a_condition_where_the_store_supports_them() {
    let server = S3Server::start();
    let store = server.store("bucket", "key");
    store.put_if_absent("a", b"abc".to_vec()).unwrap();
    // The other writer comes between the look and the upload.
    server.fail("GET", "", 1, 404, "NoSuchKey", "");
    store.put_if_absent("a", b"other".to_vec()).unwrap();
    assert_eq!(server.objects()["a"], b"abc");

    server.fail("PUT", "", 1, 501, "NotImplemented", "");
    store.put_if_absent("b", b"abc".to_vec()).unwrap();
    let request = server.last_request();
    assert!(request.contains("x-amz-checksum-sha256: ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0="), "{request}");
    assert!(request.contains("content-length: 3") && !request.contains("if-none-match"), "{request}");
    server.fail("PUT", "", 1, 501, "NotImplemented", "");
    store.put("c", b"abc".to_vec()).unwrap();
    assert!(!server.last_request().contains("checksum"));
}

#[test]
fn pruning_under_object_lock_harms_no_backup_and_claims_no_free_space() {
    let (cluster, server) = (Cluster::new(), S3Server::start());
    let repository = BackupRepository::open_or_create(server.store("bucket", "key"), None).unwrap();
    let [first, second] = [(); 2].map(|()| cluster.save(&repository).0);
    server.fail("DELETE", "backups/", 1, 403, "AccessDenied", "");
    assert!(
        repository
            .prune(&second, BackupRetention::last(1), Timestamp::now())
            .unwrap_err()
            .to_string()
            .contains("AccessDenied")
    );
    assert_eq!(read(&repository, &first).unwrap(), present(&cluster));
    let lines = repository.prune(&second, BackupRetention::last(1), Timestamp::now()).unwrap().lines();
    assert!(lines[0].starts_with("deleted 1 old") && lines[0].ends_with("as noncurrent versions"), "{lines:?}");
    assert_eq!(read(&repository, &second).unwrap(), present(&cluster));
}
