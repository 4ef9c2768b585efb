# Configuration for the Eclipse Paho interoperability suites (client_test.py, client_test5.py):
#
#   hermod start --config conf/paho.yml          run from the repository root, because the paths are relative

dataDir: ./data/paho

# The suites connect from this machine without a user name.
allowAnonymous: only-loopback

tenantSettings:
  # The suites expect Server Keep Alive in CONNACK.
  MaxKeepAliveSeconds: 60
  # The suites exceed Receive Maximum, and expect to be disconnected.
  ReceivingMaximum: 100

auth:
  # The suites expect the broker to refuse one topic filter.
  aclFile: conf/paho-acl.yml
  # The suites expect reason code 0x80 for a refused topic filter, also with MQTT 5.0.
  subAckDeniedCode: generic
