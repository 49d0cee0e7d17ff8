"""Ports, paths, devices and addresses of the machine."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of


def published_port(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, ports: ['8201:8000']}}")
    _observe_address(project, "127.0.0.1:8201", "hello")
    _observe_address(project, "localhost:8201", "hello")
    _observe_address(project, "[::1]:8201", Intentional("hello", "unreachable", "do not answer at `::1`"))

    project.edit("8201", "8202")
    project.up()
    _observe_address(project, "127.0.0.1:8202", "hello")
    _observe_address(project, "127.0.0.1:8201", "unreachable")

    project.down()
    _observe_address(project, "127.0.0.1:8202", "unreachable")


def port_without_an_address(project: Project) -> None:
    project.deploy("""
        services:
          private: {image: BOX, ports: [{target: 8000, published: 8205, mode: host}]}
          public: {image: BOX, ports: [{target: 8000, published: 8206, mode: host, host_ip: 0.0.0.0}]}
    """)
    _observe_address(project, "127.0.0.1:8205", "hello")

    closed = Intentional("hello", "unreachable", "is private, except for 80 and 443")
    project.observe_soon("8206 from the Internet", lambda: _fetch_as_stranger(project, 8206), "hello")
    project.observe_soon("8205 from the Internet", lambda: _fetch_as_stranger(project, 8205), closed)


def port_on_one_address(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, ports: ['127.0.0.1:8203:8000']}}")
    _observe_address(project, "127.0.0.1:8203", "hello")
    _observe_address(project, "127.0.0.2:8203", "unreachable")

    project.restart("app")
    _observe_address(project, "127.0.0.1:8203", "hello")


def port_conflict(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, ports: ['8204:8000'], environment: [TEXT=first]}}")
    second = project.neighbour("second")
    second.define("services: {app: {image: BOX, ports: ['8204:8000']}}")
    second.observe("status of up", status_of(second.up), "1")
    _observe_address(project, "127.0.0.1:8204", "first")


def host_network_and_gateway(project: Project) -> None:
    project.deploy("""
        services:
          host: {image: BOX, network_mode: host, environment: [TEXT=machine]}
          app: {image: BOX, extra_hosts: ["host.docker.internal:host-gateway", "fixed:192.0.2.7"]}
    """)
    _observe_address(project, "127.0.0.1:8000", "machine")
    project.sees("app", "awk '/fixed/ {print $1}' /etc/hosts", "192.0.2.7")
    project.sees("app", "timeout 5 wget -qO- $(awk '/host.docker.internal/ {print $1}' /etc/hosts):8000", "machine")


def devices(project: Project) -> None:
    project.deploy(
        "services: {app: {image: BOX, devices: ['/dev/zero:/dev/stick', /dev/net/tun], cap_add: [NET_ADMIN]}}"
    )
    project.sees("app", "stat -c '%F %t:%T' /dev/stick; head -c 3 /dev/stick | wc -c", "character special file 1:5 3")
    project.sees("app", "can tunctl -t tap0", "yes")


def shared_gpu(project: Project) -> None:
    project.deploy(f"""
        services:
          chat: {{image: BOX, {project.gpu_request()}}}
          photos: {{image: BOX, user: app, {project.gpu_request()}}}
          video: {{image: BOX, devices: [nvidia.com/gpu=0]}}
          speech:
            image: BOX
            deploy:
              resources:
                reservations:
                  devices: [{{driver: cdi, device_ids: [nvidia.com/gpu=all], capabilities: [gpu]}}]
          plain: {{image: BOX}}
    """)
    # Docker sets the variables of a CDI file only in the main process.
    script = "can grep GPU_DRIVER=mock /proc/1/environ; can head -c 1 /dev/nvidia0"
    for service in ("chat", "photos", "video", "speech"):
        project.sees(service, script, "yes yes")
    project.sees("plain", script, "no no")


def network_sysctls(project: Project) -> None:
    project.deploy("""
        services:
          app:
            image: BOX
            sysctls: [net.ipv4.ip_forward=1, net.ipv4.conf.all.src_valid_mark=1, net.core.somaxconn=777]
    """)
    project.sees("app", "sysctl -n net.ipv4.ip_forward net.ipv4.conf.all.src_valid_mark net.core.somaxconn", "1 1 777")


def low_port_without_root(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, user: app}}")
    project.sees("app", "can httpd -p 80 -h /tmp/www; wget -qO- 127.0.0.1", "yes hello")


def absolute_path(project: Project) -> None:
    films = project.directory.with_name("films")
    project.deploy(f"""
        services:
          writer: {{image: BOX, volumes: ["{films}:/films"]}}
          reader: {{image: BOX, volumes: ["{films}:/films:ro"]}}
    """)
    project.do("writer", "echo film > /films/new")
    project.sees("reader", "cat /films/new; can touch /films/other", "film no")
    project.observe("the file is on the machine", (films / "new").exists(), "yes")


def _fetch_as_stranger(project: Project, port: int) -> str:
    """Connects from a public address, over a link to the machine that exists only during this call."""
    machine = f"nsenter --net={project.machine.network}"
    script = f"""
        ip link add client type veth peer name stranger netns {project.machine.network}
        trap 'ip link delete client' EXIT
        {machine} ip address add 203.0.113.1/24 dev stranger
        {machine} ip link set stranger up
        ip address add 203.0.113.50/24 dev client
        ip link set client up
        curl --silent --fail --noproxy '*' --max-time 5 http://203.0.113.1:{port}/ || echo unreachable
    """
    return project.call("unshare", "--net", "sh", "-ec", script)


def _observe_address(project: Project, address: str, expected: str | Intentional) -> None:
    project.observe_soon(address, lambda: project.fetch(address), expected)
