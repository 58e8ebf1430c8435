"""Sites without UDP: the tunnel, proxies, and `windlass site --check`."""

import shutil
import socket
import ssl

import pytest
from proxies import PortForward, Proxy, split
from studies import HOST, NO_PROXY, finish, reserve_address

pytestmark = pytest.mark.ci


def check(study, *flags, code=0, **env):
    """The result of each stage of `site --check`, and the whole output."""
    done = study.join("s0", "--check", *flags, env=env).finish(code)
    return {line[:16].strip(): line[17:].split()[0].rstrip(":") for line in done.stdout.splitlines()}, done


def test_a_proxy_that_drops_the_tunnel_every_two_seconds_changes_nothing(study):
    server = study.start([0, 1, 2], "--rounds 20")
    proxy = Proxy(study.workspace, study.address, lifetime=2)
    sites = [study.site(site, "--sleep 0.3", env={"HTTPS_PROXY": proxy.url}) for site in (0, 1)]
    finish(*sites, study.site(2), server)

    study.assert_matches([[0, 1, 2]] * 20, range(3))
    assert proxy.dropped >= 8 and all("through a TCP tunnel" in site.output for site in sites)
    assert sum("joined" in event["what"] for event in study.events("membership")) == 3


def test_a_site_uses_the_tunnel_if_udp_gets_no_response_and_survives_a_restart(study):
    inner, workspace = reserve_address(study.workspace), study.workspace
    flags = f"{study.describe()} --sites 1 --rounds 3 --address {study.address} --listen {inner}"
    study.serve(flags, is_new=False)
    PortForward(workspace, study.address, inner)
    study.invite("s0")
    stages, done = check(study)
    assert (stages["UDP"], stages["identity"]) == ("failed", "ok") and "through a TCP tunnel" in done.stdout
    assert "the UDP stage failed" in check(study, "--via", "udp", code=4)[1].stderr

    site = study.site(0, "--hold 1")
    study.wait_until_held(1, 0)
    server = study.restart()
    study.release(1)
    finish(site, server)
    study.assert_matches([[0]] * 3, [0])


def test_check_names_the_stage_that_fails_and_does_not_use_the_invitation(study):
    server, workspace = study.start([0], "--rounds 1"), study.workspace
    stages, done = check(study)
    assert [stages[name] for name in ("name resolution", "UDP", "TCP", "TLS", "identity")] == ["ok"] * 5
    assert "over UDP" in done.stdout and "enrolled" not in (study.path / "roster.jsonl").read_text()

    proxy, restrictive = Proxy(workspace, study.address), Proxy(workspace, f"{HOST}:443")
    stages, done = check(study, HTTPS_PROXY=proxy.url)
    assert stages["proxy"] == "ok" and "UDP" not in stages and "secret" not in done.stdout
    assert "proxy" not in check(study, HTTPS_PROXY=restrictive.url, NO_PROXY=HOST)[0]
    for url in proxy.url.replace("secret", "wrong"), restrictive.url:
        assert "the proxy stage failed" in check(study, code=4, HTTPS_PROXY=url)[1].stderr
    for url in proxy.url, proxy.url.replace("http:", "socks5:"):
        done = check(study, code=None, HTTPS_PROXY=url.replace(":secret", "@clinic.test:secret"))[1]
        assert "proxy" in done.stdout and "secret" not in done.stdout + done.stderr

    workspace.run("windlass", "revoke", "study", "s0")
    assert "identity         failed: the organizer has revoked s0" in check(study, code=4)[1].stdout
    server.stop()
    stages, _ = check(study, code=4)
    assert (stages["UDP"], stages["TCP"]) == ("failed", "failed")


@pytest.mark.skipif(not shutil.which("openssl"), reason="not installed: openssl")
def test_a_web_certificate_satisfies_ordinary_tls_clients(study):
    workspace, new = study.workspace, "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
    workspace.run(*f"{new} -subj /CN=root -keyout root.key -out root.pem".split())
    leaf = f"-CA root.pem -CAkey root.key -addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE"
    workspace.run(*f"{new} -subj /CN=server -keyout key.pem -out web.pem {leaf}".split())
    with (workspace.path / "web.pem").open("a") as file:
        file.write((workspace.path / "key.pem").read_text())
    server = study.start([0], "--rounds 1 --web-cert web.pem")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(workspace.path / "root.pem")
    with socket.create_connection(split(study.address)) as connection:
        context.wrap_socket(connection, server_hostname=HOST).close()
    assert "the TLS stage failed" in check(study, "--via", "tcp", code=4)[1].stderr
    finish(study.site(0, flags="--via tcp", env=NO_PROXY | {"SSL_CERT_FILE": "root.pem"}), server)
