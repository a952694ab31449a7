"""Prediction of step times and traffic."""
