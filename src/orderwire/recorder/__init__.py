"""Records other systems' messages: the bridges with their adapters, incidents and enrolment."""
