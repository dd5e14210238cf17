#!/bin/sh
# Run this at the coordinator, and copy each token to its site.
set -e
umask 077
anabranch invite 0-5/7 --keys keys > site-0.token
anabranch invite 6/7 --keys keys > site-1.token
