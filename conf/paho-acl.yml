# ACL for the Eclipse Paho interoperability suites (see paho.yml). It allows everything except one topic filter.

rules:
  - deny: subscribe
    topics: test/nosubscribe
  - allow: all
    topics: ["#", "$SYS/#"]
