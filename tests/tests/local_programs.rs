//! Tests that a node without a token in its configuration permits nothing to strangers: clients of a proxy on its
//! machine, and other users of this machine.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Daemon, Nginx, Node, Program, free_port, http, lacks, loopback, wait_until};
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);
/// User and group without any rights (`nobody`).
const NOBODY: u32 = 65534;

/// Starts nginx in front of a node, with the settings that its documentation shows first: it passes on HTTP requests
/// without saying so. Its workers belong to `user`.
fn start_nginx(node: &Node, user: &str) -> io::Result<Nginx> {
    let locations = format!("location / {{ proxy_pass http://{}; }}", node.http());
    Nginx::start(&node.scratch().join(format!("nginx-{user}")), user, &locations, node.mqtt())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns a script for bash that requests a page from a port of this machine, and prints the first line of the answer.
fn script(port: u16, path: &str) -> String {
    format!(
        "exec 3<>/dev/tcp/127.0.0.1/{port}; \
         printf 'GET {path} HTTP/1.1\\r\\nHost: localhost\\r\\nConnection: close\\r\\n\\r\\n' >&3; head -n 1 <&3"
    )
}

/// Sends a request and returns the status of the answer.
fn status(at: SocketAddr, request: &str, headers: &[(&str, &str)], body: &str) -> io::Result<u16> {
    Ok(http(at, request, headers, body, LIMIT)?.0)
}

/// Sends a request and returns the whole answer.
fn answer(at: SocketAddr, request: &str, headers: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(at)?;
    stream.set_read_timeout(Some(LIMIT))?;
    let length = body.len();
    write!(stream, "{request} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn clients_of_nginx_may_do_nothing_without_a_token() -> io::Result<()> {
    if lacks(&[Program::Nginx]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    // Workers of nginx belong to a user of their own, or to the one who starts nginx. That can be the user of the node.
    for user in ["www-data", "root"] {
        let nginx = start_nginx(&node, user)?;
        assert_eq!(status(nginx.http, "GET /health", &[], "")?, 200);
        for request in ["GET /api/v1/clients", "GET /api/v1/tokens", "DELETE /api/v1/tokens/x", "DELETE /kill"] {
            assert_eq!(status(nginx.http, request, &[], "")?, 403, "{request}, workers of {user}");
        }
        let token = r#"{"name":"mine","role":"administer"}"#;
        assert_eq!(status(nginx.http, "POST /api/v1/tokens", &[], token)?, 403, "workers of {user}");
        let secret = fs::read_to_string(node.data_dir().join("api-token"))?;
        let bearer = format!("Bearer {}", secret.trim());
        assert_eq!(status(nginx.http, "GET /api/v1/clients", &[("Authorization", &bearer)], "")?, 200);
    }
    // This process may count as a proxy itself, because other tests run HTTP services in it.
    let own = Command::new("bash").args(["-c", &script(node.http().port(), "/api/v1/clients")]).output()?;
    let answer = String::from_utf8_lossy(&own.stdout);
    assert!(answer.starts_with("HTTP/1.1 200"), "a program of the node's own user gets the answer {answer:?}");
    Ok(())
}

#[test]
fn a_proxy_of_the_nodes_user_needs_a_token_although_it_listens_at_no_tcp_port() -> io::Result<()> {
    const PROXY: &str = "
import os, socket, sys
from urllib.request import urlopen
names = {'unix': sys.argv[3], 'abstract': f'\\0hermod-test-{os.getpid()}'}
family, address = (socket.AF_UNIX, names[sys.argv[1]]) if sys.argv[1] in names else (socket.AF_INET, ('127.0.0.1', 0))
listener, client = socket.create_server(address, family=family), socket.socket(family)
client.connect(listener.getsockname())
accepted = listener.accept()[0]
if os.fork():
    os.wait()
else:
    listener.close()
    client.close()
    if sys.argv[1] == 'none':
        accepted.close()
    unused = socket.socket()
    print(urlopen(sys.argv[2]).status)
";
    let node = Node::start_default()?;
    let url = format!("http://{}/api/v1/clients", node.http());
    let refused = "HTTP Error 403";
    for (accepts, wanted) in [("tcp", refused), ("unix", refused), ("abstract", refused), ("none", "200\n")] {
        let mut proxy = Command::new("python3");
        let proxy = proxy.args(["-c", PROXY, accepts, &url]).arg(node.scratch().join("socket")).env("no_proxy", "*");
        let output = proxy.output()?;
        let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(said.contains(wanted), "{accepts}: {said}");
    }
    Ok(())
}

#[test]
fn the_nginx_recipe_of_the_manual_passes_a_client_id_with_a_slash() -> io::Result<()> {
    if lacks(&[Program::Nginx]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let recipe = include_str!("../../docs/management.md").split("```").find_map(|it| it.strip_prefix("nginx\n"));
    let recipe = recipe.ok_or_else(|| io::Error::other("the manual has no nginx recipe"))?;
    let locations = recipe.replace("127.0.0.1:8091", &node.http().to_string());
    let nginx = Nginx::start(&node.scratch().join("nginx"), "root", &locations, node.mqtt())?;
    let _client = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "pump 7/a"))?;
    let bearer = format!("Bearer {}", fs::read_to_string(node.data_dir().join("api-token"))?.trim());
    let request = "GET /broker/api/v1/clients/pump%207%2Fa";
    assert_eq!(status(nginx.http, request, &[("Authorization", &bearer)], "")?, 200);
    Ok(())
}

#[test]
fn mqtt_clients_of_nginx_are_not_local() -> io::Result<()> {
    if lacks(&[Program::Nginx]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let nginx = start_nginx(&node, "www-data")?;
    if !is_root() {
        skipped::because("without root, nginx belongs to the user of the node");
        return Ok(());
    }
    let anonymous = Connect::clean(Level::V4, "anonymous");
    assert_eq!(Client::refused(nginx.mqtt, &anonymous)?, 5);
    Client::connect(node.mqtt(), &anonymous)?.disconnect()
}

#[test]
fn a_person_logs_in_behind_nginx_without_giving_the_token_to_the_browser() -> io::Result<()> {
    if lacks(&[Program::Nginx]) {
        return Ok(());
    }
    let node = Node::start_default()?;
    let nginx = start_nginx(&node, "www-data")?;
    let token = fs::read_to_string(node.data_dir().join("api-token"))?;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let page = format!("Host: hermod.example\r\nOrigin: https://hermod.example\r\n{form}");
    // nginx replaces the header `Host`, so only the browser knows whether the page is from the same site.
    let from = |site: &str| format!("{page}Sec-Fetch-Site: {site}\r\n");
    let credentials = format!("token={}&to=/ui/clients", token.trim());
    for request in ["POST /ui/login", "POST /ui/logout"] {
        let refused = answer(nginx.http, request, &from("cross-site"), &credentials)?;
        assert!(refused.starts_with("HTTP/1.1 403") && !refused.to_lowercase().contains("set-cookie"), "{refused}");
    }
    let entered = answer(nginx.http, "POST /ui/login", &from("same-origin"), &credentials)?;
    assert!(entered.starts_with("HTTP/1.1 303") && entered.contains("/ui/clients"), "{entered}");
    let cookie =
        entered.lines().find_map(|line| line.strip_prefix("set-cookie: ").or(line.strip_prefix("Set-Cookie: ")));
    let cookie = cookie.ok_or_else(|| io::Error::other(entered.clone()))?;
    let hex: String = token.trim().bytes().map(|byte| format!("{byte:02x}")).collect();
    assert!(!cookie.contains(token.trim()) && !cookie.contains(&hex), "{cookie}");
    assert!(!cookie.contains("Path") && cookie.contains("HttpOnly") && cookie.ends_with("; Secure"), "{cookie}");

    let login = cookie.split(';').next().unwrap_or_default();
    let bearer = format!("Bearer {}", login.split('=').nth(1).unwrap_or_default());
    assert_eq!(status(nginx.http, "GET /api/v1/clients", &[("Authorization", &bearer)], "")?, 401);
    let publish = |site: &str| {
        let headers = format!("{}Cookie: {login}\r\n", from(site));
        answer(nginx.http, "POST /ui/messages", &headers, "topic=a&payload=x&qos=1")
    };
    assert!(publish("same-origin")?.starts_with("HTTP/1.1 303"));
    assert!(publish("same-site")?.starts_with("HTTP/1.1 403"));
    // Browsers send no `Origin` when they only open a page.
    let shown = answer(nginx.http, "GET /ui/overview", &format!("Host: hermod.example\r\nCookie: {login}\r\n"), "")?;
    assert!(shown.starts_with("HTTP/1.1 200") && shown.to_lowercase().contains("\r\nx-frame-options: deny\r\n"));
    answer(nginx.http, "POST /ui/logout", &format!("{}Cookie: {login}\r\n", from("same-origin")), "")?;
    assert!(publish("same-origin")?.starts_with("HTTP/1.1 303") && publish("same-origin")?.contains("/ui/login"));
    Ok(())
}

#[test]
fn another_user_of_the_machine_needs_a_token() -> io::Result<()> {
    if !is_root() || !Path::new("/usr/bin/setpriv").exists() {
        skipped::because("only root can act as another user, with setpriv");
        return Ok(());
    }
    let node = Node::start_default()?;
    fs::set_permissions(node.scratch(), Permissions::from_mode(0o755))?;
    let as_nobody = |script: &str| -> io::Result<String> {
        let id = NOBODY.to_string();
        let mut command = Command::new("/usr/bin/setpriv");
        command.args(["--reuid", &id, "--regid", &id, "--clear-groups", "bash", "-c", script]);
        Ok(String::from_utf8_lossy(&command.output()?.stdout).into_owned())
    };
    let ask = |path: &str| as_nobody(&script(node.http().port(), path));
    assert!(ask("/health")?.starts_with("HTTP/1.1 200"));
    assert!(ask("/api/v1/clients")?.starts_with("HTTP/1.1 403"));
    let data = node.data_dir();
    assert_eq!(as_nobody(&format!("cat {0}/api-token {0}/FORMAT; find {0} -type f", data.display()))?, "");
    let find = Command::new("find").arg(&data).args(["-perm", "/077"]).output()?;
    assert_eq!(String::from_utf8_lossy(&find.stdout), "", "files that other users may read");
    Ok(())
}

#[test]
fn root_manages_a_node_of_another_user_without_further_ado() -> io::Result<()> {
    if !is_root() || !Path::new("/usr/bin/setpriv").exists() {
        skipped::because("only root can act as another user, with setpriv");
        return Ok(());
    }
    let (scratch, program) = (tempfile::TempDir::new()?, hermod_tests::hermod()?);
    let data = scratch.path().join("data");
    fs::create_dir(&data)?;
    for path in [scratch.path(), &data] {
        std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    let (http_port, mqtt_port, id) = (free_port()?, free_port()?, NOBODY.to_string());
    let settings = [
        format!("-DdataDir={}", data.display()),
        format!("-DapiServerConfig.httpPort={http_port}"),
        format!("-DmqttServiceConfig.server.tcpListener.port={mqtt_port}"),
        "-DmqttServiceConfig.server.wsListener.enable=false".to_owned(),
    ];
    let mut command = Command::new("/usr/bin/setpriv");
    command.args(["--reuid", &id, "--regid", &id, "--clear-groups"]).arg(&program).arg("start").args(&settings);
    let mut node = Daemon::spawn(&mut command, &scratch.path().join("log"))?;
    let to = loopback(http_port);
    node.wait_ready(LIMIT, || status(to, "GET /ready", &[], "").is_ok_and(|status| status == 200))?;
    assert_eq!(status(to, "GET /api/v1/clients", &[], "")?, 403, "root is another user too");
    let listed = Command::new(&program).args(["token", "list"]).args(&settings).output()?;
    assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    wait_until("the node ends", LIMIT, || Ok(node.terminate(LIMIT)?.success()))
}
