//! Annotations that decide where a request goes.

use super::*;

#[tokio::test]
async fn paths_are_rewritten_and_redirected() {
    let mut site = Site::start().await;
    for (path, annotations, asked, answer) in [
        ("/", &["rewrite-target=/"][..], "/assets/app.js?v=1", "web /assets/app.js?v=1"),
        ("/board(/|$)(.*)", &["rewrite-target=/$2"], "/Board/a%20b?c", "web /a%20b?c"),
        ("/item/(.*)", &["rewrite-target=/show?id=$1"], "/item/a&b?c=d", "web /show?id=a%26b&c=d"),
        ("/old/(.*)", &["rewrite-target=https://b.test/$1"], "/old/a?b", "302 https://b.test/a?b"),
        ("/v[0-9]+/", &["use-regex=true"], "/v12/a", "web /v12/a"),
        ("/", &["permanent-redirect=https://b.test"], "/a?b", "301 https://b.test"),
        (
            "/",
            &["permanent-redirect=https://b.test$request_uri", "permanent-redirect-code=308"],
            "/a?b",
            "308 https://b.test/a?b",
        ),
        ("/", &["temporal-redirect=http://b.test:81/x", "temporal-redirect-code=307"], "/a", "307 http://b.test:81/x"),
        ("/", &["app-root=/ui"], "/?a", "302 http://a.test/ui"),
        ("/", &["force-ssl-redirect=true"], "/a/?b", "308 https://a.test/a/?b"),
        ("/", &["kubernetes.io/ingress.allow-http=false"], "/", "308 https://a.test/"),
        ("/", &["traefik.ingress.kubernetes.io/router.entrypoints=websecure"], "/", "308 https://a.test/"),
        ("/", &["traefik.ingress.kubernetes.io/router.tls=true"], "/", "308 https://a.test/"),
    ] {
        site.main(ingress(&format!("a.test {path} web"), annotations)).await;
        assert_eq!(site.get(&format!("a.test{asked}")).await, answer, "{annotations:?}");
    }
    site.main(with_tls(ingress("a.test / web", &["ssl-redirect=False"]))).await;
    assert_eq!(site.get("a.test/").await, "web /");
    site.apply("main", ingress("a.test /a/* web", &[])).await;
    assert!(site.warnings("main").starts_with("the path /a/* is matched as plain text"));
}

#[tokio::test]
async fn use_regex_of_one_ingress_makes_the_patterns_of_its_whole_host_count() {
    let mut site = Site::start().await;
    site.apply("versions", ingress("a.test /v[0-9]+ other", &[])).await;
    site.apply("guard", ingress("a.test /users/[0-9]+ other", &["whitelist-source-range=192.0.2.1"])).await;
    site.apply("elsewhere", ingress("b.test /(.*) web", &["use-regex=true"])).await;
    assert_eq!(site.get("a.test/v12").await, "404");
    site.main(ingress("a.test /(.*) web", &["use-regex=true"])).await;
    assert_eq!([site.get("a.test/v12").await, site.get("a.test/users/7").await], ["other /v12", "403"]);
    site.main(ingress("a.test / web", &[])).await;
    assert_eq!(site.get("a.test/v12").await, "web /v12");
}

#[tokio::test]
async fn an_older_open_ingress_does_not_hide_a_guarded_one() {
    let mut site = Site::start().await;
    site.apply("first", ingress("a.test /admin web", &[])).await;
    site.apply("second", ingress("a.test /admin/ other", &[])).await;
    assert_eq!(site.warnings("second"), "the Ingress first has the same path and gets all requests for a.test/admin");
    site.apply("second", ingress("a.test /admin/ other", &["whitelist-source-range=192.0.2.1"])).await;
    assert_eq!([site.get("a.test/admin").await, site.warnings("second")], ["403", ""]);
    assert!(site.warnings("first").starts_with("the Ingress second has the same path"));
}

#[tokio::test]
async fn an_alias_has_all_routes_of_its_host_until_a_rule_names_it() {
    let mut site = Site::start().await;
    site.main(with_tls(ingress("a.test / web", &["server-alias=b.test, c.test", "from-to-www-redirect=true"]))).await;
    site.apply("admin", ingress("a.test /admin other", &["whitelist-source-range=192.0.2.0/24"])).await;
    assert_eq!(outcome(&site.ask_tls("b.test/x", &[], None).await), "web /x");
    assert_eq!(site.get("c.test/admin").await, "403");
    assert_eq!(site.get("www.a.test/x?y").await, "308 http://a.test/x?y");
    assert_eq!(outcome(&site.ask_tls("www.a.test/x", &[], None).await), "308 https://a.test/x");
    for host in ["c.test", "www.a.test"] {
        site.apply("own", ingress(&format!("{host} /own other"), &[])).await;
        assert_eq!(
            [site.get(&format!("{host}/own")).await, site.get(&format!("{host}/x")).await],
            ["other /own", "404"]
        );
    }
    // The host belongs to another namespace, and so its routes are not this one's to publish.
    site.apply("stranger/copy", ingress("a.test / web", &["server-alias=copy.test"])).await;
    assert_eq!(site.get("copy.test/").await, "404");
}

#[tokio::test]
async fn a_canary_gets_its_share_with_the_main_rules() {
    let mut site = Site::start().await;
    site.main(ingress("a.test /shop web", &["rewrite-target=/x"])).await;
    for (annotations, header, answer) in [
        (&["canary=true", "canary-by-header=X-New"][..], "x-new: always", "other /x"),
        (&["canary=true", "canary-by-header=X-New", "canary-weight=100"], "x-new: never", "web /x"),
        (&["canary=true", "canary-by-header=X-New", "canary-by-header-value=yes"], "x-new: yes", "other /x"),
        (&["canary=true", "canary-by-header=X-New", "canary-by-header-pattern=^v[23]"], "x-new: v2b", "other /x"),
        (&["canary=true", "canary-by-cookie=new"], "cookie: a=b; new=always", "other /x"),
        (&["canary=true", "canary-weight=1", "canary-weight-total=1"], "x: y", "other /x"),
    ] {
        site.apply("new", ingress("a.test /shop other", annotations)).await;
        assert_eq!(
            (outcome(&site.ask("a.test/shop", &[header]).await), site.warnings("new")),
            (answer.into(), String::new())
        );
    }
    site.secret("ca", &[("ca.crt", &certificate(&["ca"]).chain)]);
    for guard in ["whitelist-source-range=127.0.0.1", "denylist-source-range=192.0.2.1", "auth-tls-secret=ca"] {
        site.apply("new", ingress("a.test /shop other", &["canary=true", "canary-weight=100", guard])).await;
        assert_eq!(site.get("a.test/shop").await, "web /x");
        assert_eq!(
            site.warnings("new"),
            "the canary gets no requests: its access rules are not those of the Ingress main"
        );
    }
    site.apply("new", ingress("a.test /else other", &["canary=true"])).await;
    assert!(site.warnings("new").contains("no other Ingress in the namespace has its paths"));
}

#[tokio::test]
async fn a_www_redirect_between_two_rules_is_reported() {
    let mut site = Site::start().await;
    let mut both = ingress("www.a.test / web", &["from-to-www-redirect=true"]);
    site.main(both.clone()).await;
    assert_eq!(site.get("a.test/x").await, "308 http://www.a.test/x");

    let rule = ingress("a.test / web", &[])["spec"]["rules"][0].clone();
    both["spec"]["rules"].as_array_mut().unwrap().push(rule);
    site.apply("main", both).await;
    assert_eq!(site.get("a.test/x").await, "web /x");
    assert!(site.warnings("main").contains("from-to-www-redirect has no effect, because a.test and www.a.test"));
}
