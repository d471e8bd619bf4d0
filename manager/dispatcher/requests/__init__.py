"""Requests between the leader and the agents, each of which has an answer or a stream."""
