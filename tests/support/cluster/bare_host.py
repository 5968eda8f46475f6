"""A script that removes Python, containerd, runc, Docker and the CNI plugins from a trixie host of the lab."""

PURGE = """
systemctl stop containerd
rm /usr/sbin/runc
dpkg-divert --rename --remove /usr/sbin/runc
dpkg --purge docker.io docker-cli containerd runc containernetworking-plugins
apt-get -qq purge --yes '?name(python3)'
rm -rf /var/lib/containerd /run/containerd /etc/containerd /opt/containerd /etc/cni /opt/cni
systemctl daemon-reload
! command -v containerd && ! command -v runc && ! command -v python3
"""
