//! Starts nginx as a reverse proxy in front of a node.

use crate::{Daemon, free_port, loopback};
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);

/// Running nginx. It stops when dropped.
#[derive(Debug)]
pub struct Nginx {
    daemon: Daemon,
    /// Address for HTTP.
    pub http: SocketAddr,
    /// Address for TCP connections with MQTT.
    pub mqtt: SocketAddr,
}

impl Nginx {
    /// Starts nginx, whose workers belong to `user`. `locations` are the parts of its configuration that say where HTTP
    /// requests go; TCP connections go to `mqtt`. Its files are in `directory`.
    ///
    /// # Errors
    /// nginx does not start.
    pub fn start(directory: &Path, user: &str, locations: &str, mqtt: SocketAddr) -> io::Result<Self> {
        let stream = Path::new("/usr/lib/nginx/modules/ngx_stream_module.so");
        let (http, tcp) = (loopback(free_port()?), loopback(free_port()?));
        fs::create_dir_all(directory)?;
        let config = directory.join("nginx.conf");
        // By default, nginx creates these directories where only root can write.
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};"));
        let text = format!(
            "load_module {};\nuser {user};\ndaemon off;\npid {}/pid;\nevents {{}}\n\
             http {{ access_log off; {} server {{ listen {http}; {locations} }} }}\n\
             stream {{ server {{ listen {tcp}; proxy_pass {mqtt}; }} }}\n",
            stream.display(),
            directory.display(),
            temporary.join(" "),
        );
        fs::write(&config, text)?;
        let mut command = Command::new("/usr/sbin/nginx");
        command.arg("-e").arg("stderr").arg("-p").arg(directory).arg("-c").arg(&config);
        let mut daemon = Daemon::spawn(&mut command, &directory.join("log"))?;
        // nginx opens its ports one after the other (`ngx_open_listening_sockets`).
        daemon.wait_ready(LIMIT, || [http, tcp].iter().all(|address| TcpStream::connect(address).is_ok()))?;
        Ok(Self { daemon, http, mqtt: tcp })
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // Its workers would survive SIGKILL.
        let _ = self.daemon.terminate(LIMIT);
    }
}
