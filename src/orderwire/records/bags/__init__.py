"""MCAP files and ROS bags. The libraries are extras, so they are imported on use."""
