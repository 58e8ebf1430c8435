"""How sites reach their server: the tunnel, proxies, certificates, and `windlass site --check`."""

import re
import shutil
import signal
import socket
import ssl
import time

import pytest
from proxies import CREDENTIALS, PortForward, Proxy, split
from studies import HOST, NO_PROXY, finish, reserve_address
from workspace import ROOT, can_create_namespaces

pytestmark = pytest.mark.ci


def requires_commands(*commands):
    missing = [command for command in commands if not shutil.which(command)]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


@pytest.fixture
def invited(study):
    """A study that waits for its only site."""
    study.start([0], "--rounds 1")
    return study


def check(study, *flags, code=0, under=(), **env):
    """The result of each stage of `site --check`, and the whole output, which must not show a password."""
    command = [*under, "windlass", "site", "s0.invite", "--check", *flags]
    done = study.workspace.run(*command, code=code, env=NO_PROXY | env)
    assert "secret" not in done.stdout + done.stderr
    return dict(re.findall(r"^(.+?) +(ok|failed)\b", done.stdout, re.MULTILINE)), done


@pytest.mark.slow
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
    assert stages["proxy"] == "ok" and "UDP" not in stages
    assert "proxy" not in check(study, HTTPS_PROXY=restrictive.url, NO_PROXY=HOST)[0]
    for url in proxy.url.replace("secret", "wrong"), restrictive.url:
        assert "the proxy stage failed" in check(study, code=4, HTTPS_PROXY=url)[1].stderr

    workspace.run("windlass", "revoke", "study", "s0")
    assert "identity         failed: the organizer has revoked s0" in check(study, code=4)[1].stdout
    server.stop()
    stages, _ = check(study, code=4)
    assert (stages["UDP"], stages["TCP"]) == ("failed", "failed")


@requires_commands("curl")
def test_proxy_variables_mean_what_they_do_to_curl(invited):
    proxy = Proxy(invited.workspace, invited.address)
    url, other = proxy.url, proxy.url.replace("site", "other")
    accounts = [r"CLINIC\anna:pw", "anna%40clinic.test:%2F%zz%C3%A5", "anna", "anna:p:w"]
    exemptions = ["*", f"a.test, {HOST}", "127.0.0.0/8", "127.0.1.0/24", "0.0.2"]
    for env in [
        *({"HTTPS_PROXY": url.replace(CREDENTIALS, account)} for account in accounts),
        *({"HTTPS_PROXY": url, "NO_PROXY": hosts, "no_proxy": ""} for hosts in exemptions),
        {"HTTPS_PROXY": "", "https_proxy": url},
        {"HTTPS_PROXY": url, "https_proxy": "", "all_proxy": other},
        {"HTTPS_PROXY": other, "https_proxy": url},
        {"HTTPS_PROXY": "", "ALL_PROXY": url.removeprefix("http://")},
        {"http_proxy": url},
    ]:
        invited.workspace.run("curl", "-q", f"https://{invited.address}", code=None, env=NO_PROXY | env)
        expected, proxy.accounts = set(proxy.accounts), []
        check(invited, code=0 if expected <= {CREDENTIALS} else 4, **env)
        assert set(proxy.accounts) == expected, env
        proxy.accounts.clear()


def test_unencoded_accounts_ports_in_no_proxy_and_unsupported_proxies(invited):
    proxy = Proxy(invited.workspace, invited.address)
    proxy.credentials = "anna@clinic.test:secret@/#?"
    url = proxy.url.replace(CREDENTIALS, proxy.credentials)
    assert check(invited, HTTPS_PROXY=url, NO_PROXY=f"{HOST}:1")[0]["proxy"] == "ok"
    assert "proxy" not in check(invited, HTTPS_PROXY=url, NO_PROXY=invited.address)[0]

    socks = url.replace("http:", "socks5:")
    stages, done = check(invited, code=4, ALL_PROXY=socks)
    assert "UDP" not in stages and "ALL_PROXY has the scheme socks5://" in done.stdout
    assert "https_proxy has the scheme socks5://" in check(invited, code=4, https_proxy=socks)[1].stdout
    check(invited, "--via", "udp", https_proxy=socks)
    error = invited.site(0, env={"HTTPS_PROXY": f"{url}x"}).finish(2).stderr
    assert "HTTPS_PROXY has an invalid host or port" in error and "secret" not in error
    error = invited.site(0, env={"ALL_PROXY": socks}).finish(2).stderr
    assert "ALL_PROXY has the scheme socks5://" in error and "NO_PROXY" in error and "secret@" not in error
    assert "over UDP" in invited.site(0, env={"ALL_PROXY": socks, "NO_PROXY": HOST}).finish().stderr


def test_any_2xx_opens_the_tunnel_and_a_refusal_shows_its_status(invited):
    proxy = Proxy(invited.workspace, invited.address)
    for response, code, expected in [
        (b"HTTP/1.0 204 No Content\r\nContent-Length: 5\r\n\r\n", 0, "can reach"),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 299\n\n", 0, "can reach"),
        (b"HTTP/1.1 403 Not for site:secret\r\n\r\n<html>", 4, "it answered 403 Forbidden"),
        (b"HTTP/1.1 302 Found\r\n\r\n", 4, "it answered 302 Found"),
        (b"HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM\r\n\r\n", 4, "hint: it requires NTLM"),
        (b"SSH-2.0\r\n\r\n", 4, "not valid HTTP"),
        (b"x" * 40_000, 4, "too long"),
    ]:
        proxy.response = response
        done = check(invited, code=code, HTTPS_PROXY=proxy.url)[1]
        assert expected in done.stdout + done.stderr

    # A waiting site reports each new reason.
    site = invited.site(0, env={"HTTPS_PROXY": proxy.url})
    site.until(lambda: "too long" in site.output)
    proxy.credentials = "site:changed"
    site.until(lambda: "407 Proxy Authentication Required" in site.output)


@pytest.mark.skipif(not can_create_namespaces(), reason="cannot create namespaces")
def test_a_silent_first_address_is_skipped(invited):
    # On 127.0.0.1, a reserved port ignores UDP, and accepts TCP connections without ever responding.
    workspace = invited.workspace
    (workspace.path / "hosts").write_text(f"127.0.0.1 both.test\n{HOST} both.test\n")
    with_hosts = ["unshare", "--mount", "sh", "-ec", 'mount --bind hosts /etc/hosts; exec "$@"', "sh"]
    proxy = Proxy(workspace, invited.address, address=reserve_address(workspace))
    check(invited, under=with_hosts, RESOLV_MULTI="on", HTTPS_PROXY=proxy.url.replace(HOST, "both.test"))

    invitation = workspace.path / "s0.invite"
    invitation.write_text(invitation.read_text().replace(HOST, "both.test"))
    stages, done = check(invited, under=with_hosts, RESOLV_MULTI="on")
    assert set(stages.values()) == {"ok"} and "ok (127.0.0.1:" in done.stdout, done.stdout


def issue_web_certificate(workspace):
    """Writes fullchain.pem and privkey.pem for the server, and root.pem. Returns the first two."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    workspace.run(*f"{new} -subj /CN=root -keyout root.key -out root.pem".split())
    leaf = f"-CA root.pem -CAkey root.key -addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE"
    workspace.run(*f"{new} -subj /CN=server -keyout privkey.pem -out fullchain.pem {leaf}".split())
    return [(workspace.path / name).read_text() for name in ("fullchain.pem", "privkey.pem")]


@requires_commands("openssl")
def test_a_web_certificate_satisfies_ordinary_tls_clients_and_can_be_renewed(study):
    workspace, file = study.workspace, study.workspace.path / "web.pem"
    (old, old_key), (new, new_key) = issue_web_certificate(workspace), issue_web_certificate(workspace)
    file.write_text(old + old_key)
    server = study.start([0], "--rounds 1 --web-cert web.pem")
    for invalid in new, new + old_key:
        file.write_text(invalid)
        assert [ssl.get_server_certificate(split(study.address)) for _ in range(2)] == [old, old]
    server.until(lambda: "does not match" in server.output)
    assert server.output.count("the previous web certificate remains in use") == 2
    file.write_text(new + new_key)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(workspace.path / "root.pem")
    with socket.create_connection(split(study.address)) as connection:
        context.wrap_socket(connection, server_hostname=HOST).close()
    assert "the TLS stage failed" in check(study, "--via", "tcp", code=4)[1].stderr
    finish(study.site(0, flags="--via tcp", env={"SSL_CERT_FILE": "root.pem"}), server)


def start_nginx(workspace, address, upstream):
    """Runs the guide's configuration, with other addresses and another directory for the certificate."""
    guide = (ROOT / "docs/guides/sites.md").read_text()
    recipe = guide.split("```nginx\n")[1].split("```")[0]
    for shown, used in [
        ("listen 443", f"listen {address}"),
        ("127.0.0.1:7171", upstream),
        ("/etc/letsencrypt/live/fl.example.org/", ""),
    ]:
        assert shown in recipe
        recipe = recipe.replace(shown, used)
    paths = "".join(f"{use}_temp_path nginx;" for use in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    process = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
    (workspace.path / "nginx.conf").write_text(f"{process} http {{ access_log off; {paths} {recipe} }}")
    nginx = workspace.start("nginx", "-p", workspace.path, "-c", "nginx.conf")
    nginx.until((workspace.path / "nginx.pid").exists)


@requires_commands("nginx", "openssl")
def test_the_nginx_recipe_carries_a_study_through_a_restart(study):
    inner = reserve_address(study.workspace)
    issue_web_certificate(study.workspace)
    start_nginx(study.workspace, study.address, inner)
    study.serve(
        f"{study.describe()} --sites 1 --rounds 3 --address {study.address} --listen {inner}", is_new=False
    )
    study.invite("s0")
    site = study.site(0, "--hold 1", "--via tcp", env={"SSL_CERT_FILE": "root.pem"})
    study.wait_until_held(1, 0)
    study.server.stop()
    site.until(lambda: "502 Bad Gateway" in site.output)
    server = study.restart()
    study.release(1)
    finish(site, server)
    study.assert_matches([[0]] * 3, [0])


def clock(offset):
    """The prefix of a command whose clock is off by this much."""
    return ["faketime", "-m", "--exclude-monotonic", "-f", offset]


@pytest.mark.slow
@requires_commands("faketime")
def test_a_wrong_clock_is_named_in_either_direction(study):
    def error_at(offset):
        site = ["windlass", "site", "s0.invite", "--", "false"]
        return study.workspace.run(*clock(offset), *site, code=None, env=NO_PROXY).stderr

    study.start([0], "--rounds 1 --certificate-lifetime 24h")
    assert re.search("invitation of s0 is not valid yet.*clock.*behind", error_at("-3d"), re.DOTALL)
    assert re.search("invitation of s0 has expired.*clock.*ahead", error_at("+30d"), re.DOTALL)
    assert re.search("new certificate of s0 has expired.*clock.*ahead", error_at("+3d"), re.DOTALL)
    assert "training process" in error_at("-20h")
    assert re.search("certificate of s0 has expired.*ahead.*new invitation", error_at("+30d"), re.DOTALL)

    # With an older invitation, only the server's certificate reveals that the clock is behind.
    study.workspace.run("windlass", "revoke", "study", "s0")
    study.workspace.run(*clock("-3d"), "windlass", "invite", "study", "s0")
    for via in "udp", "tcp":
        error = check(study, "--via", via, code=4, under=clock("-3d"))[1].stderr
        assert "clock" in error and "invitation" not in error


@pytest.mark.slow
def test_a_certificate_that_expires_during_an_outage_is_replaced(study):
    study.start([0], "--rounds 3 --certificate-lifetime 10s")
    site = study.site(0, "--hold 1")
    study.wait_until_held(1, 0)
    study.server.kill()
    study.release(1)
    # The launcher is paused, so that the script is the first to reach the new server.
    site.send_signal(signal.SIGSTOP)
    time.sleep(12)
    server = study.restart("--certificate-lifetime 1h")
    time.sleep(3)
    site.send_signal(signal.SIGCONT)
    finish(site, server)
    study.assert_matches([[0]] * 3, [0])
